//! Certificates and keys in the forms that users save them: what is read, what is rejected with
//! which error, and that no error ever contains a key.

use proptest::prelude::*;

use etcd_base::types::BoxError;

use super::*;
use crate::tls::pem;

/// A server's certificate, followed by that of its authority, and its key.
struct Clean {
    cert: String,
    key: String,
}

impl Clean {
    fn new() -> Self {
        let files = Files::new();
        let text = |name: &str| fs::read_to_string(files.path(name)).unwrap();
        Self {
            cert: text("server.crt") + &text("ca.crt"),
            key: text("server.key"),
        }
    }
}

/// What a server makes of these files: the subjects of all certificates in use.
fn serve(cert: &[u8], key: &[u8], authorities: &[u8]) -> Result<Vec<String>, BoxError> {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, bytes: &[u8]| {
        let path = dir.path().join(name);
        fs::write(&path, bytes).unwrap();
        path
    };
    let server = Server::load(ServerOptions {
        usage: "variants",
        cert_file: write("crt", cert),
        key_file: write("key", key),
        trusted_ca_file: Some(write("ca", authorities)),
        ..ServerOptions::default()
    });
    // Errors are compared without the directory.
    let directory = format!("{}/", dir.path().display());
    let server = server.map_err(|error| error.to_string().replace(&directory, ""))?;
    let certificates = server.certificates().into_iter();
    Ok(certificates.map(|fact| fact.subject).collect())
}

fn der(pem: &str) -> Vec<u8> {
    use rustls::pki_types::pem::{PemObject, SectionKind};
    let (_, der) = <(SectionKind, Vec<u8>)>::from_pem_slice(pem.as_bytes()).unwrap();
    der
}

fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(unit).collect()
}

fn with_trust_data(pem: &str, data: &[u8]) -> Vec<u8> {
    let text = base64::Engine::encode(
        &base64::prelude::BASE64_STANDARD,
        [&der(pem), data].concat(),
    );
    format!("-----BEGIN TRUSTED CERTIFICATE-----\n{text}\n-----END TRUSTED CERTIFICATE-----\n")
        .into()
}

type Save = fn(&str) -> Vec<u8>;

/// Each block of a text as a file of its own, concatenated.
fn each_block(text: &str, save: Save) -> Vec<u8> {
    let blocks = text.split_inclusive("-----END CERTIFICATE-----\n");
    blocks.flat_map(save).collect()
}

#[test]
fn files_of_any_editor_are_read() {
    let clean = Clean::new();
    let cert = clean.cert.as_bytes();
    let expected = serve(cert, clean.key.as_bytes(), cert).unwrap();
    assert_eq!(expected.len(), 4);
    let forms: &[(&str, Save)] = &[
        ("CRLF", |text| text.replace('\n', "\r\n").into()),
        ("CR", |text| text.replace('\n', "\r").into()),
        ("UTF-8 with BOM", |text| format!("\u{feff}{text}").into()),
        ("UTF-16 of Windows", |text| {
            utf16(&format!("\u{feff}{text}"), u16::to_le_bytes)
        }),
        ("UTF-16, big end first", |text| {
            utf16(&format!("\u{feff}{text}"), u16::to_be_bytes)
        }),
        ("concatenated, each with a BOM", |text| {
            each_block(text, |block| format!("\u{feff}{block}").into())
        }),
        ("concatenated UTF-16", |text| {
            each_block(text, |block| {
                utf16(&format!("\u{feff}{block}"), u16::to_le_bytes)
            })
        }),
        ("comments in Latin-1", |text| {
            each_block(text, |block| {
                [b"# f\xfcr M\xfcller\n", block.as_bytes()].concat()
            })
        }),
        ("no line end at the end", |text| text.trim().into()),
        ("concatenated without a line end at the end", |text| {
            text.replace("-----\n-----BEGIN", "----------BEGIN").into()
        }),
        ("text around the blocks", |text| {
            let text = text.replace(
                "-----BEGIN",
                "Bag Attributes\n  friendlyName: x: y\n-----BEGIN",
            );
            [text.as_bytes(), b"\xe9t\xe9 -- the end"].concat()
        }),
        ("indented, with spaces at the end", |text| {
            text.replace('\n', "  \n    ").into()
        }),
        ("blank lines", |text| text.replace('\n', "\n\n").into()),
        ("another label", |text| {
            let text = text.replace(" CERTIFICATE-", " X509 CERTIFICATE-");
            text.replace(" PRIVATE KEY-", " EC PRIVATE KEY-").into()
        }),
        ("headers in the blocks", |text| {
            text.replace("-----\nM", "-----\nComment: mine\n\nM").into()
        }),
        ("openssl's trusted certificates", |text| {
            // Trusted for clients.
            const TRUST: &[u8] = b"\x30\x0c\x30\x0a\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x02";
            if text.contains("KEY") {
                return text.into();
            }
            each_block(text, |block| with_trust_data(block, TRUST))
        }),
    ];
    for (form, save) in forms {
        let cert = save(&clean.cert);
        let served = serve(&cert, &save(&clean.key), &cert);
        assert_eq!(served.expect(form), expected, "{form}");
    }
    let all = format!("{}{}", clean.key, clean.cert);
    let all = all.as_bytes();
    assert_eq!(serve(all, all, all).unwrap(), expected);
}

const SHARED_LINE: &str = "BEGIN needs a line of its own";

/// Forms that are not PEM, and the cause that is named for each.
const MANGLED: &[(Save, &str)] = &[
    (|text| text.replace('\n', "").into(), SHARED_LINE),
    (|text| text.replace('\n', " ").into(), SHARED_LINE),
    (|text| text.replace('\n', "\\n").into(), SHARED_LINE),
    (|text| format!("\"{text}\"").into(), SHARED_LINE),
    (|text| format!("# old: {text}").into(), SHARED_LINE),
    (
        |text| text.replacen("\nM", "\nM\\n", 1).into(),
        "this is not base64",
    ),
    (|text| utf16(text, u16::to_le_bytes), "this is UTF-16"),
    (|text| utf16(text, u16::to_be_bytes), "this is UTF-16"),
    (der, "this is DER; convert it to PEM: openssl"),
];

#[test]
fn a_mangled_file_is_rejected_with_its_cause() {
    let clean = Clean::new();
    let [cert, key] = [&clean.cert, &clean.key].map(String::as_bytes);
    let authority = Authority::new("one").pem;
    for (save, cause) in MANGLED {
        for served in [
            serve(&save(&clean.cert), key, cert),
            serve(cert, &save(&clean.key), cert),
            serve(cert, key, &save(&authority)),
        ] {
            let error = served.unwrap_err().to_string();
            let logged = etcd_base::secrets::without_secrets(&error);
            assert!(logged.contains(cause), "{logged}");
        }
    }
}

#[test]
fn a_mangled_certificate_of_a_bundle_is_named() {
    let [good, other] = ["one", "two"].map(|name| Authority::new(name).pem);
    let bundles: Vec<_> = MANGLED
        .iter()
        .filter(|(_, cause)| !cause.contains("DER"))
        .map(|(save, cause)| ([good.as_bytes(), &save(&other)].concat(), *cause))
        .collect();
    for (bundle, cause) in bundles {
        let (found, defects) = pem::certificates(&bundle, None).unwrap();
        assert_eq!((found.len(), defects.len()), (1, 1), "{cause}");
        let reason = defects[0].at(Path::new("ca"));
        assert!(reason.contains(cause), "{reason}");
    }
}

#[tokio::test]
async fn a_client_names_the_authority_of_the_system_that_it_could_not_read() {
    let files = Files::new();
    let server = Server::load(files.options()).unwrap();
    fs::create_dir(files.path("store")).unwrap();
    fs::write(files.path("bundle"), "no certificates yet").unwrap();
    let variables = [("SSL_CERT_FILE", "bundle"), ("SSL_CERT_DIR", "store")];
    let variables = variables.map(|(name, file)| (name.into(), files.path(file).into()));
    let environment = crate::environment::Environment::Given(Arc::new(variables.into()));
    for (save, cause) in MANGLED {
        fs::write(files.path("store/company"), save(&files.authority.pem)).unwrap();
        let client = Client::load_in(ClientOptions::default(), environment.clone()).unwrap();
        let acceptor = TlsAcceptor::from(server.config().await.unwrap());
        let (near, far) = duplex(64 * 1024);
        let (connected, _) = tokio::join!(
            client.connect("localhost", near, "h2"),
            acceptor.accept(far)
        );
        let error = connected.unwrap_err().to_string();
        assert!(
            error.contains("store/company") && error.contains(cause),
            "{error}"
        );
    }
}

#[test]
fn an_error_has_the_file_and_the_cause_as_fields() {
    let files = Files::new();
    let missing = files.path("missing");
    let options = ServerOptions {
        key_file: missing.clone(),
        ..files.options()
    };
    let error = Server::load(options).err().unwrap();
    assert_eq!(error.files(), [(TlsFile::Key, missing.as_path())]);
    assert_eq!(error.io_error().unwrap().1.kind(), io::ErrorKind::NotFound);
}

#[test]
fn a_block_that_is_commented_out_is_ignored() {
    let (old, new) = (Clean::new().cert, Clean::new().cert);
    let read = |text: &str| {
        let (found, defects) = pem::certificates(text.as_bytes(), None).unwrap();
        assert!(defects.is_empty(), "{text}");
        found.into_iter().map(|it| it.item).collect::<Vec<_>>()
    };
    for commented in [
        old.replace("-----BEGIN", "#-----BEGIN"),
        old.replace("-----BEGIN", " ; -----BEGIN"),
        format!("# {}\n", old.replace('\n', "\n# ")),
    ] {
        assert_eq!(read(&format!("{commented}# In use\n{new}")), read(&new));
    }
}

#[test]
fn what_cannot_be_read_is_named_with_a_remedy() {
    let clean = Clean::new();
    let (cert, key) = (clean.cert.as_str(), clean.key.as_str());
    let corrupt = |text: &str| text.replacen("\nM", "\n?", 1);
    let halves = |text: &str| text[..text.len() / 2].to_owned();
    let request = {
        let params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        let request = params.serialize_request(&KeyPair::generate().unwrap());
        request.unwrap().pem().unwrap()
    };
    let base64 = |text: &str| base64::Engine::encode(&base64::prelude::BASE64_STANDARD, text);
    let no_key = "tls: failed to find any PEM data in key input: key";
    let no_certificate = "tls: failed to find any PEM data in certificate input: crt";
    let encrypted = "tls: failed to parse private key: key, line 1: the private key is encrypted; \
                     decrypt it: openssl pkey -in key -out NEW_FILE";
    let switched = "tls: failed to find certificate PEM data in certificate input, but did find a \
                    private key; PEM inputs may have been switched: crt, line 1: this is a private key";
    for (cert, key, error) in [
        (cert, "", format!("{no_key}: the file is empty")),
        (
            cert,
            "secret",
            format!("{no_key}: it has no BEGIN line"),
        ),
        (
            cert,
            &corrupt(key),
            format!("{no_key}, line 2: this is not base64; copy the file again"),
        ),
        (
            cert,
            &halves(key),
            format!(
                "{no_key}, line 1: the block that begins here has no -----END; copy the file again"
            ),
        ),
        (
            cert,
            &base64(key),
            format!("{no_key}: this is base64 of a PEM file; decode it: base64 -d key"),
        ),
        (
            cert,
            include_str!("../testdata/encrypted.pem"),
            encrypted.to_owned(),
        ),
        (
            cert,
            include_str!("../testdata/encrypted-sec1.pem"),
            encrypted.to_owned(),
        ),
        (key, cert, switched.to_owned()),
        (
            cert,
            cert,
            "tls: found a certificate rather than a key in the PEM for the private key: key, line 1: \
             this is a certificate"
                .to_owned(),
        ),
        (
            &request,
            key,
            format!(
                "{no_certificate}, line 1: this is a certificate signing request (CSR), not a certificate"
            ),
        ),
        // The authority's certificate is left, which the key does not match.
        (
            &corrupt(cert),
            key,
            format!("{no_certificate}, line 2: this is not base64; copy the file again"),
        ),
    ] {
        let served = serve(cert.as_bytes(), key.as_bytes(), clean.cert.as_bytes());
        assert_eq!(served.unwrap_err().to_string(), error);
    }
}

#[test]
fn a_malformed_certificate_does_not_affect_the_others() {
    let clean = Clean::new();
    let files = Files::new();
    let bundle = |first: &str| format!("{first}{}", files.authority.pem);
    let server = |authorities: &str| {
        fs::write(files.path("ca.crt"), authorities).unwrap();
        Server::load(files.mutual()).unwrap()
    };
    let broken = clean.cert.replacen("\nM", "\n?", 1);
    // A line is missing.
    let short = clean.cert.replacen(&clean.cert[100..164], "", 1);
    for bundle in [bundle(&broken), bundle(&short)] {
        let server = server(&bundle);
        assert_eq!(server.certificates().len(), 3, "{bundle}");
    }
    // A file that becomes corrupt while a server runs may be half written.
    let server = server(&bundle(&clean.cert));
    assert_eq!(server.certificates().len(), 4);
    fs::write(files.path("ca.crt"), bundle(&broken)).unwrap();
    let error = server.reload().unwrap_err().to_string();
    assert!(
        error.contains("ca.crt, line 2: this is not base64"),
        "{error}"
    );
    assert_eq!(server.certificates().len(), 4);
}

#[tokio::test]
async fn a_client_names_the_authority_that_it_could_not_read() {
    let files = Files::new();
    let server = Server::load(files.options()).unwrap();
    let broken = files.authority.pem.replacen("\nM", "\n?", 1);
    let other = Authority::new("two").pem;
    fs::write(files.path("ca.crt"), broken + &other).unwrap();
    let client = Client::load(ClientOptions {
        trusted_ca_file: Some(files.path("ca.crt")),
        ..ClientOptions::default()
    });
    let (near, far) = duplex(64 * 1024);
    let acceptor = TlsAcceptor::from(server.config().await.unwrap());
    let client = client.unwrap();
    let (connected, _) = tokio::join!(
        client.connect("localhost", near, "h2"),
        acceptor.accept(far)
    );
    let error = connected.unwrap_err().to_string();
    assert!(error.contains("unknown authority; skipped /"), "{error}");
    assert!(error.contains("ca.crt, line 2: "), "{error}");
}

#[test]
fn authorities_can_be_excluded_by_their_file() {
    let clean = Clean::new();
    let with_data = |data: &[u8]| with_trust_data(&clean.cert, data);
    let client_auth = b"\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x02";
    let server_auth = b"\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x01";
    let trusted = |purpose: &[u8]| with_data(&[b"\x30\x0c\x30\x0a", purpose].concat());
    let rejected = |purpose: &[u8]| with_data(&[b"\x30\x0c\xa0\x0a", purpose].concat());
    for (file, is_trusted) in [
        (trusted(client_auth), true),
        (trusted(server_auth), false),
        (rejected(server_auth), true),
        (rejected(client_auth), false),
    ] {
        let served = serve(clean.cert.as_bytes(), clean.key.as_bytes(), &file);
        assert_eq!(served.is_ok(), is_trusted, "{served:?}");
    }
}

/// Panics if a text contains a part of a key: as it is in the file, or as numbers.
fn assert_without(text: &str, key: &str) {
    let body = key.lines().filter(|line| !line.starts_with('-'));
    let body: String = body.collect();
    for part in body.as_bytes().windows(6) {
        let letters = std::str::from_utf8(part).unwrap();
        let numbers = part.iter().map(u8::to_string).collect::<Vec<_>>();
        assert!(!text.contains(letters), "{text}");
        assert!(!text.contains(&numbers.join(", ")), "{text}");
    }
}

#[test]
fn a_key_given_as_a_file_name_is_not_echoed() {
    let clean = Clean::new();
    let files = Files::new();
    for key in [clean.key.clone(), clean.key.replace('\n', "")] {
        let options = ServerOptions {
            key_file: key.into(),
            ..files.options()
        };
        let error = Server::load(options).err().unwrap().to_string();
        assert_without(&error, &clean.key);
        assert!(error.contains("instead of a file name"), "{error}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..Default::default() })]

    /// Whatever happens to a key file.
    #[test]
    fn no_error_contains_a_key(
        edits in prop::collection::vec((any::<prop::sample::Index>(), 0..40_usize, "[-\\\\n\n :=a]{0,12}"), 1..4),
    ) {
        let key = include_str!("../testdata/key.pem");
        let mut text = key.to_owned();
        for (at, removed, inserted) in edits {
            let start = at.index(text.len() + 1);
            let end = text.len().min(start + removed);
            text.replace_range(start..end, &inserted);
        }
        let path = Path::new("key");
        if let Err(defect) = pem::private_key(text.as_bytes()) {
            assert_without(&format!("{} {defect:?}", defect.at(path)), key);
        }
        let _ = pem::certificates(text.as_bytes(), None);
        let _ = pem::public_key(text.as_bytes());
    }
}
