//! The flags of earlier versions of etcd, and the tables of `docs/reference/compatibility.md`.

use super::super::gates::GATES;
use super::super::legacy::VALUES;
use super::super::options::Opt;
use super::super::support::Support;
use super::*;

#[test]
fn every_flag_of_earlier_versions_is_accepted_or_rejected_with_a_reason() {
    let table = include_str!("../earlier-flags.txt");
    for line in table.lines().filter(|line| !line.starts_with('#')) {
        let [_versions, flags, expected] =
            line.split(" | ").collect::<Vec<_>>().try_into().unwrap();
        let words = ["etcd"].into_iter().chain(flags.split(' '));
        let outcome =
            described(Surroundings::default().with(words.map(str::to_owned).collect(), start));
        let name = flags.trim_start_matches('-').split('=').next().unwrap();
        let warnings = outcome.matches(&format!("option={name} ")).count();
        match expected {
            "accepted" => assert!(!outcome.contains("\nexit "), "{line}: {outcome}"),
            "warns" => assert!(
                !outcome.contains("\nexit ") && warnings == 1,
                "{line}: {outcome}"
            ),
            reason => assert!(
                outcome.contains(reason) && outcome.contains("\nexit "),
                "{line}: {outcome}"
            ),
        }
    }
}

#[test]
fn a_renamed_option_has_the_type_of_its_successor() {
    for option in OPTIONS {
        match option.support {
            Support::Renamed(name) => assert_eq!(
                OPTIONS[table::position(name).unwrap()].kind,
                option.kind,
                "{name}"
            ),
            Support::Gate(name) => assert!(GATES.iter().any(|gate| gate.name == name), "{name}"),
            _ => {}
        }
    }
}

/// `UPDATE_GOLDENFILES=1` rewrites them.
#[test]
fn the_page_of_differences_has_the_option_table() {
    let rows = |text: &dyn Fn(&Opt) -> Option<String>| -> String {
        let row = |option: &Opt| Some(format!("| `{}` | {} |\n", option.name, text(option)?));
        OPTIONS.iter().filter_map(row).collect()
    };
    let inert = |support| match support {
        Support::NoEffect(reason) => Some(reason.to_owned()),
        _ => None,
    };
    let gates = GATES.iter().filter_map(|gate| {
        Some(format!(
            "| feature gate `{}` | {} |\n",
            gate.name,
            inert(gate.support)?
        ))
    });
    let values = VALUES.map(|(name, old, new)| format!("| `{name}={old}` | `{name}={new}` |\n"));
    let earlier = rows(&|option| match option.support {
        Support::Removed(reason) => Some(format!("no effect: {reason}")),
        Support::Gate(gate) => Some(format!("feature gate `{gate}`")),
        support => Some(format!("`{}`", support.successor()?)),
    });
    let tables = [
        (
            "| Option | Description |",
            rows(&|option| option.beyond.then(|| option.meaning.to_owned())),
        ),
        (
            "| Option | Why it has no effect |",
            rows(&|option| inert(option.support)) + &gates.collect::<String>(),
        ),
        (
            "| Option of etcd 3.4 to 3.6 | Replacement |",
            earlier + &values.concat(),
        ),
    ];
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/reference/compatibility.md"
    );
    let page = std::fs::read_to_string(path).unwrap();
    let mut expected = page.clone();
    for (heading, rows) in tables {
        let start = expected.find(heading).expect(heading);
        let end = start + expected[start..].find("\n\n").expect("a paragraph follows") + 1;
        expected.replace_range(start..end, &format!("{heading}\n|---|---|\n{rows}"));
    }
    match std::env::var_os("UPDATE_GOLDENFILES") {
        Some(_) => std::fs::write(path, expected).unwrap(),
        None => assert!(page == expected, "run this test with UPDATE_GOLDENFILES=1"),
    }
}
