//! The file of `export` and `import`, as it is written and as people save it.

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::ctl::key_file::{KeyFileWriter, parse};
use etcd_base::pb::KeyValueFields;

fn pair(key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> KeyValueFields {
    KeyValueFields {
        key: key.into(),
        value: value.into(),
        lease,
        ..KeyValueFields::default()
    }
}

fn exported(prefix: &[u8], pairs: &[KeyValueFields]) -> String {
    let mut out = Vec::new();
    let mut file = KeyFileWriter::begin(&mut out, prefix).unwrap();
    pairs.iter().for_each(|pair| file.add(pair).unwrap());
    file.finish().unwrap();
    String::from_utf8(out).unwrap()
}

#[test]
fn only_binary_data_is_encoded() {
    let pairs = [
        pair("/a/1", "grün \"x\"\u{a0}", 0),
        pair("/a/2", "one\r\ntwo", -2),
        pair(&b"/a/\xff"[..], "\0", 0),
    ];
    let expected = r#"{
  "prefix": "/a/",
  "keys": [
    {"key": "/a/1", "value": "grün \"x\"\u00a0"},
    {"key": "/a/2", "value": [
      "one\r\n",
      "two"
    ], "lease": "fffffffffffffffe"},
    {"key_base64": "L2Ev/w==", "value_base64": "AA=="}
  ]
}
"#;
    assert_eq!(exported(b"/a/", &pairs), expected);
}

#[test]
fn every_byte_survives_every_editor() {
    let pieces: [&[u8]; 14] = [
        b"a",
        b" ",
        b"\t",
        b"\n",
        b"\r",
        b"\"",
        b"\\",
        b"\0",
        b"\xff",
        "é".as_bytes(),
        "\u{feff}".as_bytes(),
        "\u{2028}".as_bytes(),
        "\u{fffd}".as_bytes(),
        "😀\u{e0001}".as_bytes(),
    ];
    let mut random = StdRng::seed_from_u64(0);
    for _ in 0..500 {
        let mut bytes = || {
            let count = random.random_range(0..6);
            Vec::from_iter(
                (0..count)
                    .flat_map(|_| pieces[random.random_range(0..14)])
                    .copied(),
            )
        };
        let prefix = bytes();
        let pairs = (b'0'..b'4').map(|it| {
            pair(
                [&prefix[..], &[it], &bytes()].concat(),
                bytes(),
                (it % 2).into(),
            )
        });
        let pairs = Vec::from_iter(pairs);
        let text = exported(&prefix, &pairs);
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        for saved in [
            text.clone().into_bytes(),
            text.trim_end().replace("\n  ", "\n\t").into_bytes(),
            text.replace('\n', " \r").into_bytes(),
            windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            windows.into_bytes(),
        ] {
            let file = parse(&saved).unwrap();
            assert_eq!(
                (file.prefix.unwrap(), &file.pairs),
                (prefix.clone().into(), &pairs)
            );
        }
        let cut = random.random_range(0..text.trim_end().len());
        assert!(parse(&text.as_bytes()[..cut]).is_err());
    }
}

#[test]
fn a_malformed_file_is_refused_with_its_line() {
    for (entry, expected) in [
        (
            &br#"{"key": "/a/2", "value": "x"},"#[..],
            "line 5: trailing comma",
        ),
        (
            br#"{"key": "/a/2", "value": 7}"#,
            "line 4: invalid type: integer `7`, expected a value in double",
        ),
        (
            br#"{"key": "/a/2", "value": {}}"#,
            "line 4: a value that is JSON",
        ),
        (
            br#"{"key": "/a/2", "value": null}"#,
            "line 4: \"value\" is missing",
        ),
        (
            br#"{"key": "/a/2", "vaule": "x"}"#,
            "line 4: unknown field `vaule`",
        ),
        (
            br#"{"key": "/a/2", "value": "x", "value": "y"}"#,
            "line 4: duplicate field",
        ),
        (
            br#"{"key": "/a/2", "value": "x", "value_base64": ""}"#,
            "line 4: there is both",
        ),
        (
            br#"{"key": "/a/2", "value_base64": "x!"}"#,
            "line 4: invalid Base64",
        ),
        (
            br#"{"key": "/a/2", "value": "", "lease": "g"}"#,
            "line 4: a lease is",
        ),
        (
            br#"{"key": "/a/1", "value": "x"}"#,
            "line 4: the key \"/a/1\" is in the file twice",
        ),
        (
            br#"{"key": "/b", "value": "x"}"#,
            "line 4: the key \"/b\" does not begin",
        ),
        (
            b"{\"key\": \"/a/2\", \"value\": [\n\"a\",\n\"b\"]}",
            "line 6: each line of a value",
        ),
        (
            b"{\"key\": \"/a/2\", \"value\": \"caf\xe9\"}",
            "line 4: this is not UTF-8",
        ),
        (b"<<<<<<< HEAD", "line 4: expected value"),
    ] {
        let head = b"{\"prefix\": \"/a/\",\n\"keys\": [\n{\"key\": \"/a/1\", \"value\": \"\"},\n";
        let error = parse(&[head, entry, b"\n]}"].concat())
            .unwrap_err()
            .to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn the_output_of_get_is_read_if_it_is_whole() {
    let read = |rest: &str| parse(format!(r#"{{"header":{{"revision":3}}{rest}}}"#).as_bytes());
    let whole = read(
        r#","kvs":[{"key":"Yg==","version":1},{"key":"YQ==","value":"/w==","lease":7}],"count":2"#,
    );
    assert_eq!(
        whole.unwrap().pairs,
        [pair("a", &b"\xff"[..], 7), pair("b", "", 0)]
    );
    assert_eq!(read("").unwrap().pairs, []);
    for (rest, expected) in [
        (r#","kvs":[{"key":"YQ=="}],"count":1"#, "--keys-only"),
        (
            r#","kvs":[{"key":"YQ==","value":"YQ=="}],"more":true,"count":2"#,
            "--limit",
        ),
        (r#","count":2"#, "neither"),
    ] {
        assert!(
            read(rest).unwrap_err().to_string().contains(expected),
            "{rest}"
        );
    }
}
