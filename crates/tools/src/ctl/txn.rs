//! `txn`: reads three sections from standard input, each ended by an empty line: comparisons,
//! requests to run if all of them hold, and requests to run otherwise. Input that ends earlier
//! may have been cut off, and is rejected.

use super::{del, get, put, words};
use crate::global::GlobalFlags;
use crate::input::{InputLimit, Lines};
use crate::past::Location;
use crate::print;
use crate::print::eprint;
use crate::recovery_flags::AT;
use etcd_base::go::{parse_int, quote, unquote_prefix};
use etcd_base::pb::etcdserverpb as pb;
use etcd_cli::exit::{Failure, code};
use etcd_cli::{Command, Flag, Invocation, find, help};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use std::io::Read;

pub(super) static COMMAND: Command = Command {
    name: "txn",
    usage: "[options]",
    group: etcd_cli::groups::KEY_VALUE,
    short: "Runs several requests in one transaction",
    long: "Reads a transaction from standard input and executes it.

It consists of three parts, each ended by an empty line: comparisons, requests to run if all of
them hold, and requests to run otherwise. Input that ends before the third empty line is rejected.

$ etcdctl txn -i
compares:
mod(\"key1\") > \"0\"

success requests (get, put, del):
put key1 \"changed\"

failure requests (get, put, del):
put key1 \"created\"
put key2 \"created too\"

Comparisons use the value, version, create, mod or lease of a key; the operators are = != < >.",
    flags: &[Flag::bool("interactive", "prompt for each section").short('i')],
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

/// The commands allowed in request lines.
static REQUESTS: Command = Command {
    children: &[&put::COMMAND, &get::COMMAND, &del::COMMAND],
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(..=0, "txn command does not accept argument")?;
    let (client, display) = invocation.connect().await?;
    let interactive = invocation.flags.bool("interactive");
    let prompt = |text: &str| {
        if interactive {
            print::say(text)
        } else {
            Ok(())
        }
    };
    let request = read(&mut Lines::open(InputLimit::of(&invocation.flags))?, prompt)?;
    display.show(&client.txn(request, None).await?)
}

fn read<R: Read>(
    lines: &mut Lines<R>,
    prompt: impl Fn(&str) -> Result<(), Failure>,
) -> Result<pb::TxnRequest, Failure> {
    prompt("compares:")?;
    let compare = section(lines, parse_compare)?;
    prompt("success requests (get, put, del):")?;
    let limit = lines.limit;
    let success = section(lines, |line| parse_request(line, limit))?;
    prompt("failure requests (get, put, del):")?;
    let failure = section(lines, |line| parse_request(line, limit))?;
    if !lines.is_terminal && lines.has_text_left() {
        let text = format!(
            "more text after line {}, where the third and last section ends: remove empty lines within sections, \
             and all but one between them",
            lines.count
        );
        return Err(Failure::new(code::INVALID_INPUT, text));
    }
    Ok(pb::TxnRequest {
        compare,
        success,
        failure,
    })
}

/// Reads lines up to an empty one.
fn section<T, R: Read>(
    lines: &mut Lines<R>,
    parse: impl Fn(&[u8]) -> Result<T, Failure>,
) -> Result<Vec<T>, Failure> {
    let mut items = Vec::new();
    loop {
        let line = lines.next_line()?.filter(|_| !lines.has_ended);
        let line = line.ok_or_else(|| Failure::new(code::INVALID_INPUT, "EOF"))?;
        match line.trim_ascii() {
            b"" => return Ok(items),
            line => items.push(parse(line)?),
        }
    }
}

fn invalid(what: &str, line: &[u8]) -> Failure {
    let line = String::from_utf8_lossy(line);
    Failure::new(code::INVALID_INPUT, format!("{what}: {line}"))
}

/// Parses `put k v`, `get k` or `del k` with the flags of these commands.
fn parse_request(line: &[u8], limit: InputLimit) -> Result<pb::RequestOp, Failure> {
    let words = words::split(line)?;
    if words.len() < 2 {
        return Err(invalid("invalid txn compare request", line));
    }
    let unknown = || match parse_compare(line) {
        Ok(_) => invalid(
            "invalid txn request: an empty line has ended the comparisons, remove it",
            line,
        ),
        Err(_) => invalid("invalid txn request", line),
    };
    let (path, rest) = find::find(&REQUESTS, &words).map_err(|_| unknown())?;
    let mut flags = path.flags();
    let Ok(args) = flags.parse(&rest) else {
        eprint(help::usage(&path, help::HelpReader::Script));
        return Err(unknown());
    };
    let request = match path.command().name {
        "put" => Request::RequestPut(put::request(&args, &flags, limit)?),
        "get" => {
            if flags.is_given(AT.name) || Location::of(&flags)? != Location::Cluster {
                return Err(Failure::args(
                    "--at and --from do not work in a transaction",
                ));
            }
            if flags.bool("tree") || flags.bool("decode") {
                etcd_cli::eprint("Warning: --tree and --decode are ignored in a transaction");
            }
            Request::RequestRange(get::request(&args, &flags)?)
        }
        "del" => Request::RequestDeleteRange(del::request(&args, &flags)?),
        _ => return Err(unknown()),
    };
    Ok(pb::RequestOp {
        request: Some(request),
    })
}

/// Parses `target("key") op "value"`.
fn parse_compare(line: &[u8]) -> Result<pb::Compare, Failure> {
    let malformed = |what: &str| {
        let line = [line, what.as_bytes()].concat();
        invalid("malformed comparison", &line)
    };
    let open = line.iter().position(|byte| *byte == b'(');
    let open = open.ok_or_else(|| malformed(""))?;
    let target = String::from_utf8_lossy(&line[..open]);
    let parts = Parts::scan(&line[open + 1..]);
    let Some(value) = parts.value else {
        let (key, operator) = (quote(&parts.key), String::from_utf8_lossy(parts.operator));
        return Err(malformed(&format!("; got {target}({key}) {operator} \"\"")));
    };
    let text = String::from_utf8_lossy(&value).into_owned();
    let number =
        |radix| parse_int(&text, radix).map_err(|_| invalid("invalid txn compare request", line));
    let (target, target_union) = match target.as_ref() {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (
            CompareTarget::Create,
            TargetUnion::CreateRevision(number(10)?),
        ),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        // etcd's own program crashes on these; leases are written in hexadecimal everywhere else.
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        other => return Err(malformed(&format!(" (unknown target {other})"))),
    };
    // etcd's own program crashes on an unknown operator.
    let result = match parts.operator {
        b"=" => CompareResult::Equal,
        b"!=" => CompareResult::NotEqual,
        b"<" => CompareResult::Less,
        b">" => CompareResult::Greater,
        // etcd's own program crashes on these, too.
        other => {
            let operator = String::from_utf8_lossy(other);
            let what = format!(" (unknown operator {operator}, use = != < or >)");
            return Err(malformed(&what));
        }
    };
    Ok(pb::Compare {
        result: result as i32,
        target: target as i32,
        key: parts.key.into(),
        range_end: Default::default(),
        target_union: Some(target_union),
    })
}

/// The parts of `"key") op "value"` that could be parsed.
#[derive(Default)]
struct Parts<'a> {
    key: Vec<u8>,
    operator: &'a [u8],
    value: Option<Vec<u8>>,
}

impl<'a> Parts<'a> {
    fn scan(text: &'a [u8]) -> Self {
        let mut parts = Self::default();
        let Some((key, rest)) = quoted(text) else {
            return parts;
        };
        parts.key = key;
        let Some(rest) = rest.strip_prefix(b")").and_then(after_blanks) else {
            return parts;
        };
        let end = rest.iter().position(u8::is_ascii_whitespace);
        let (operator, rest) = rest.split_at(end.unwrap_or(rest.len()));
        parts.operator = operator;
        parts.value = after_blanks(rest).and_then(quoted).map(|(value, _)| value);
        parts
    }
}

/// A quoted string after optional whitespace.
fn quoted(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let text = text.trim_ascii_start();
    match text.strip_prefix(b"`") {
        Some(raw) => {
            let end = raw.iter().position(|byte| *byte == b'`')?;
            Some((raw[..end].to_vec(), &raw[end + 1..]))
        }
        None => unquote_prefix(text),
    }
}

/// The text after at least one space.
fn after_blanks(text: &[u8]) -> Option<&[u8]> {
    let rest = text.trim_ascii_start();
    (rest.len() < text.len()).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(line: &str) -> String {
        parse_compare(line.as_bytes()).unwrap_err().message.unwrap()
    }

    #[test]
    fn comparisons() {
        let compare = parse_compare(br#"value("k\x31")   =   "over" junk"#).unwrap();
        assert_eq!(compare.key, &b"k1"[..]);
        assert_eq!(compare.result(), CompareResult::Equal);
        assert_eq!(
            compare.target_union,
            Some(TargetUnion::Value("over".into()))
        );
        let compare = parse_compare(br#"m("k") > "7""#).unwrap();
        assert_eq!(compare.target_union, Some(TargetUnion::ModRevision(7)));
        let compare = parse_compare(br#"lease("k") != "1f""#).unwrap();
        assert_eq!(compare.target_union, Some(TargetUnion::Lease(31)));
    }

    #[test]
    fn malformed_comparisons_report_the_parsed_parts() {
        let bad = "malformed comparison: ";
        for (line, rest) in [
            (r#"value("k1")="v""#, r#"; got value("k1")  """#),
            (r#"value("k1") = over"#, r#"; got value("k1") = """#),
            (r#"value(k1) = "v""#, r#"; got value("")  """#),
            (r#"value("k1") ="#, r#"; got value("k1") = """#),
            (r#"value "k1" = "v""#, ""),
            (r#"bogus("k1") = "1""#, " (unknown target bogus)"),
        ] {
            assert_eq!(error(line), format!("{bad}{line}{rest}"));
        }
        assert_eq!(
            error(r#"mod("k") = "x""#),
            r#"invalid txn compare request: mod("k") = "x""#
        );
        assert!(error(r#"mod("k") == "1""#).contains("unknown operator =="));
    }

    #[test]
    fn a_file_is_read_as_people_save_it() {
        let read = |text: &str| read(&mut Lines::new(text.as_bytes(), false), |_| Ok(()));
        let whole = "mod(\"k\") > \"0\"\n\nput k new\n\nput k first\nput l 1\n\n";
        let expected = read(whole).unwrap();
        let sizes = (
            expected.compare.len(),
            expected.success.len(),
            expected.failure.len(),
        );
        assert_eq!(sizes, (1, 1, 2));
        for text in [
            format!("{whole}\n\n \n"),
            whole.replace('\n', "\r\n"),
            format!("\u{feff}{whole}"),
        ] {
            assert_eq!(read(&text).unwrap(), expected, "{text:?}");
        }

        let rejected = |text: &str| read(text).unwrap_err().message.unwrap();
        assert!(rejected(&whole.replace("\n\n", "\n\n\n")).contains("after line 5"));
        assert!(rejected(&format!("\n{whole}")).contains("an empty line has ended"));
    }

    #[test]
    fn input_that_is_cut_off_anywhere_is_rejected() {
        let whole = "mod(\"k\") > \"0\"\n\ndel --prefix /app/tmp/\nput k 25\n\n  de \"a b\"\r\n \n";
        for is_terminal in [false, true] {
            let read = |text: &str| read(&mut Lines::new(text.as_bytes(), is_terminal), |_| Ok(()));
            read(whole).unwrap();
            for text in (0..whole.len()).map(|length| &whole[..length]) {
                let end = Failure::new(code::INVALID_INPUT, "EOF");
                assert_eq!(read(text), Err(end), "{text:?}");
            }
        }
    }

    #[test]
    fn requests_have_the_flags_of_their_commands() {
        let request = parse_request(br#"del k9 --prefix --prev-kv"#, InputLimit::DEFAULT)
            .unwrap()
            .request
            .unwrap();
        let Request::RequestDeleteRange(delete) = request else {
            panic!("{request:?}")
        };
        assert_eq!(
            (&delete.key[..], &delete.range_end[..]),
            (&b"k9"[..], &b"k:"[..])
        );
        assert!(delete.prev_kv);
        let request = parse_request(br#"put k -- -v"#, InputLimit::DEFAULT)
            .unwrap()
            .request
            .unwrap();
        let Request::RequestPut(put) = request else {
            panic!("{request:?}")
        };
        assert_eq!(put.value, &b"-v"[..]);
        let message = |line: &[u8]| {
            parse_request(line, InputLimit::DEFAULT)
                .unwrap_err()
                .message
                .unwrap()
        };
        assert_eq!(message(b"get"), "invalid txn compare request: get");
        assert_eq!(message(b"bogus k1"), "invalid txn request: bogus k1");
    }
}
