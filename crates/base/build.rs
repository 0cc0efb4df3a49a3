//! Compiles `proto/` without protoc, to types and to the tables that the JSON API is translated by.

use std::fmt::Write as _;
use std::path::Path;

use protox::prost_reflect::{DescriptorPool, EnumDescriptor, Kind, MessageDescriptor};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=../../proto");
    let root = Path::new("../../proto");
    let files = [
        "mvccpb/kv.proto",
        "authpb/auth.proto",
        "membershippb/membership.proto",
        "etcdserverpb/rpc.proto",
        "etcdserverpb/raft_internal.proto",
        "leasepb/lease.proto",
        "v3lockpb/lock.proto",
        "v3electionpb/election.proto",
        "inspectpb/inspection.proto",
        "archivepb/archive.proto",
        "grpc/health/v1/health.proto",
    ];
    let descriptors = protox::compile(files.map(|file| root.join(file)), [root])?;
    let pool = DescriptorPool::from_file_descriptor_set(descriptors.clone())?;
    let out = std::env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?;
    std::fs::write(Path::new(&out).join("schema.rs"), schema(&pool)?)?;
    let mut prost = prost_build::Config::new();
    prost.bytes(["."]);
    // An enum is as large as its largest variant, and no other is much larger than a put.
    prost.boxed(".etcdserverpb.InternalRaftRequest.command.range");
    tonic_prost_build::configure()
        // Served in encoded form; see `src/pb/encoded.rs`.
        .extern_path(".mvccpb.KeyValue", "crate::pb::KeyValue")
        .extern_path(".mvccpb.Event", "crate::pb::Event")
        .build_transport(true)
        .compile_fds_with_config(descriptors, prost)?;
    for message in lenient_messages(&pool).ok_or("the entry's message does not exist")? {
        use_codec(out.as_ref(), &message)?;
    }
    Ok(())
}

/// Edits the generated code, because prost-build would put the attribute before the derive that
/// defines it.
fn use_codec(out: &Path, message: &str) -> Result<(), Box<dyn std::error::Error>> {
    let (package, name) = message.split_once('.').ok_or(message)?;
    let path = out.join(format!("{package}.rs"));
    let mut source = std::fs::read_to_string(&path)?;
    let at = source.find(&format!("pub struct {name} ")).ok_or(message)?;
    source.insert_str(at, "#[prost(prost_path = \"crate::pb::codec\")]\n");
    Ok(std::fs::write(path, source)?)
}

/// The messages that use `src/pb/codec.rs`: transactions, and whatever holds strings from log
/// entries.
fn lenient_messages(pool: &DescriptorPool) -> Option<Vec<String>> {
    let entry = pool.get_message_by_name("etcdserverpb.InternalRaftRequest")?;
    let with_strings = entry
        .fields()
        .filter_map(|field| field.kind().as_message().cloned())
        .filter(|message| message.fields().any(|field| field.kind() == Kind::String))
        .map(|message| message.full_name().to_owned());
    let others = [
        "authpb.User",
        "membershippb.Attributes",
        "etcdserverpb.AuthRoleListResponse",
        "etcdserverpb.AuthUserGetResponse",
        "etcdserverpb.AuthUserListResponse",
        "etcdserverpb.TxnRequest",
        "etcdserverpb.TxnResponse",
    ];
    Some(with_strings.chain(others.map(str::to_owned)).collect())
}

/// The methods of all services and the messages they exchange, as constants of the types in
/// `src/pb/schema.rs`.
fn schema(pool: &DescriptorPool) -> Result<String, Box<dyn std::error::Error>> {
    let mut source = String::new();
    let is_served = |package: &str| package != "grpc.health.v1";
    writeln!(source, "pub static METHODS: &[Method] = &[")?;
    for service in pool.services() {
        if !is_served(service.package_name()) {
            continue;
        }
        for method in service.methods() {
            writeln!(
                source,
                "Method {{ path: \"/{}/{}\", request: &{}, response: &{}, has_many_requests: {}, \
                 has_many_responses: {} }},",
                service.full_name(),
                method.name(),
                constant(method.input().full_name()),
                constant(method.output().full_name()),
                method.is_client_streaming(),
                method.is_server_streaming(),
            )?;
        }
    }
    writeln!(source, "];")?;
    for message in pool.all_messages() {
        if is_served(message.package_name()) {
            write_message(&mut source, &message)?;
        }
    }
    for names in pool.all_enums() {
        if is_served(names.package_name()) {
            write_enum(&mut source, &names)?;
        }
    }
    Ok(source)
}

fn write_message(
    source: &mut String,
    message: &MessageDescriptor,
) -> Result<(), Box<dyn std::error::Error>> {
    let name = constant(message.full_name());
    writeln!(source, "pub static {name}: Message = Message {{ fields: &[")?;
    // Sorted by field number, which is also the encoding order.
    for field in message.fields() {
        let kind = match field.kind() {
            Kind::Message(of) => format!("Message(&{})", constant(of.full_name())),
            Kind::Enum(of) => format!("Enum({})", constant(of.full_name())),
            Kind::Bool => "Bool".to_owned(),
            Kind::Int64 => "Int64".to_owned(),
            Kind::Uint32 => "Uint32".to_owned(),
            Kind::Uint64 => "Uint64".to_owned(),
            Kind::String => "String".to_owned(),
            Kind::Bytes => "Bytes".to_owned(),
            kind => {
                return Err(
                    format!("{}: add {kind:?} to src/pb/schema.rs", field.full_name()).into(),
                );
            }
        };
        let oneof = field.containing_oneof();
        writeln!(
            source,
            "Field {{ number: {}, name: {:?}, json_name: {:?}, kind: Kind::{kind}, is_repeated: {}, oneof: {:?} }},",
            field.number(),
            field.name(),
            field.json_name(),
            field.is_list(),
            oneof.as_ref().map(|oneof| oneof.full_name()),
        )?;
    }
    writeln!(source, "] }};")?;
    Ok(())
}

fn write_enum(source: &mut String, names: &EnumDescriptor) -> std::fmt::Result {
    let name = constant(names.full_name());
    writeln!(source, "static {name}: &[(&str, i32)] = &[")?;
    for value in names.values() {
        writeln!(source, "({:?}, {}),", value.name(), value.number())?;
    }
    writeln!(source, "];")
}

fn constant(full_name: &str) -> String {
    full_name.replace('.', "_").to_uppercase()
}
