//! The flags of earlier versions of etcd, and the options in `docs/reference/compatibility.md`.

use super::super::gates::GATES;
use super::super::legacy::VALUES;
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

const PAGE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/reference/compatibility.md"
);

/// `UPDATE_GOLDENFILES=1` rewrites the table of earlier options.
#[test]
fn the_page_of_differences_has_the_option_table() {
    const HEADING: &str = "| Option of etcd 3.4 to 3.6 | Replacement |";
    let page = std::fs::read_to_string(PAGE).unwrap();
    let is_inert = |support: Support| matches!(support, Support::NoEffect(_));
    let options = OPTIONS
        .iter()
        .filter(|it| it.on_command_line && (it.beyond || is_inert(it.support)));
    let gates = GATES.iter().filter(|it| is_inert(it.support));
    for name in options.map(|it| it.name).chain(gates.map(|it| it.name)) {
        assert!(page.contains(&format!("`{name}`")), "{name}");
    }

    let earlier = OPTIONS.iter().filter_map(|option| {
        let text = match option.support {
            Support::Removed(reason) => format!("no effect: {reason}"),
            Support::Gate(gate) => format!("feature gate `{gate}`"),
            support => format!("`{}`", support.successor()?),
        };
        Some(format!("| `{}` | {text} |\n", option.name))
    });
    let values = VALUES.map(|(name, old, new)| format!("| `{name}={old}` | `{name}={new}` |\n"));
    let rows: String = earlier.chain(values).collect();
    let start = page.find(HEADING).expect(HEADING);
    let end = start + page[start..].find("\n\n").expect("a paragraph follows") + 1;
    let mut expected = page.clone();
    expected.replace_range(start..end, &format!("{HEADING}\n|---|---|\n{rows}"));
    match std::env::var_os("UPDATE_GOLDENFILES") {
        Some(_) => std::fs::write(PAGE, expected).unwrap(),
        None => assert!(page == expected, "run this test with UPDATE_GOLDENFILES=1"),
    }
}
