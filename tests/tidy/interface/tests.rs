//! What the check accepts and rejects, on pairs of small crates.

use std::fs;

use super::exports::Exports;
use super::modules::Modules;
use super::{compare, listing, parse};

/// The source becomes the crate `a`, by way of a generated file.
fn exports(source: &str, skips_hidden: bool) -> Exports {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let include = r#"include!(concat!(env!("OUT_DIR"), "/", stringify!(a), ".rs"));"#;
    fs::write(path.join("lib.rs"), include).unwrap();
    fs::write(path.join("a.rs"), source).unwrap();
    let mut modules = Modules::default();
    modules.skips_hidden = skips_hidden;
    parse::add_crate(&mut modules, "a", path, path);
    Exports::of(&modules)
}

/// Checks a source in which each `«released|present»` marks a change.
fn errors(source: &str) -> String {
    let [was, now] = [0, 1].map(|side| {
        let parts = source.split(['«', '»']);
        let source = String::from_iter(parts.map(|it| it.split('|').nth(side).unwrap_or(it)));
        [false, true].map(|skips_hidden| exports(&source, skips_hidden))
    });
    // As in the releases up to 0.6.0, hidden items are recorded too.
    let released = listing::parse(&listing::print(&was[0].listing()));
    assert_eq!(compare::errors(&released, &was[0], &was[1]).join("\n"), "");
    compare::errors(&released, &now[0], &now[1]).join("\n")
}

#[track_caller]
fn accepts(source: &str) {
    assert_eq!(errors(source), "");
}

#[track_caller]
fn rejects(source: &str, error: &str) {
    let errors = errors(source);
    assert!(errors.contains(error), "{errors:?}");
}

#[test]
fn removals_are_rejected() {
    rejects("«pub|pub(crate)» fn f() {}", "a f: removed");
    rejects("«|#[cfg(test)]» pub fn f() {}", "a f: removed");
    rejects("«pub|» mod m { pub const C: u8 = 0; }", "a::m C: removed");
    rejects(
        "pub mod m { pub struct S; } «pub|» use m::*;",
        "a S: removed",
    );
    rejects("pub struct S; impl S { «pub|» fn f() {} }", "f: removed");
    rejects("pub struct S { «pub|» x: u8, y: u8 }", ".x: removed");
    rejects("#[non_exhaustive] pub enum E { A, «B|» }", "B: removed");
    rejects("«#[derive(Clone)]|» pub struct S;", "impl Clone: removed");
    rejects("pub struct S; «impl From<S> for u8 {}|»", "for u8: removed");
    rejects("pub enum E { A(«#[from]|» u8) }", "From<u8>: removed");
}

#[test]
fn changes_are_rejected() {
    rejects("pub fn f(x: u8«|, y: u8») {}", "f: changed");
    rejects("pub «const|» fn f() {}", "f: changed");
    rejects("pub «async|» fn f() {}", "f: changed");
    rejects("pub fn f<T>(x: T) «|where T: Send» {}", "f: changed");
    rejects(
        "use «std|tokio»::fs::File; pub fn f(x: File) {}",
        "f: changed",
    );
    rejects("type T = «u8|u16»; pub fn f() -> T {}", "f: changed");
    rejects(
        "«|#[cfg(feature = \"x\")]» pub mod m { pub struct S; }",
        "S: changed",
    );
    rejects("pub enum E { A(«u8|u16») }", "A.0: changed");
    rejects("pub trait T { fn f(&«|mut» self); }", "f: changed");
    rejects(
        "pub struct S; impl Iterator for S { type Item = «u8|u16»; }",
        "Item of Iterator: changed",
    );
}

#[test]
fn additions_that_break_callers_are_rejected() {
    rejects("pub struct S { pub x: u8, «|pub y: u8» }", "now {x y}");
    rejects("pub struct S(pub u8, «|u8»);", "(exhaustive): removed");
    rejects(
        "«|#[non_exhaustive]» pub enum E {}",
        "(exhaustive): removed",
    );
    rejects("pub enum E { A, «|B» }", "now {A B}");
    rejects("pub enum E { A«|(u8)» }", "A: changed");
    rejects("pub trait T { «|fn f();» }", "(required): changed");
    rejects("pub trait T { fn f()«{}|;» }", "(required): changed");
    rejects("pub trait T«|: Send» {}", "(supertraits): changed");
}

#[test]
fn new_types_must_be_extensible() {
    rejects("«|pub enum E { A }»", "a::E: make it");
    rejects("«|pub struct S { pub x: u8 }»", "a::S: make it");
    rejects("mod m { pub enum E {} } «|pub use m::E;»", "a::E: make it");
    accepts("«|#[non_exhaustive] pub enum E { A } pub struct S(u8); mod m { pub enum F {} }»");
}

#[test]
fn hidden_items_are_internal_unless_they_are_released() {
    let source = "#[doc(hidden)] pub mod m { pub fn f() {} } #[doc(hidden)] pub enum E {}
        mod n { #[doc(hidden)] pub fn g() {} } pub use n::g;
        pub struct S(u8); impl S { #[doc(hidden)] pub fn h() {} }
        pub trait T { #[doc(hidden)] fn i() {} }";
    let recorded = |source| listing::print(&exports(source, true).listing());
    assert_eq!(
        recorded(source),
        recorded("pub struct S(u8); pub trait T {}")
    );
    accepts(&format!("«|{source}»"));
    rejects("#[doc(hidden)] «pub|» fn f() {}", "a f: removed");
}

#[test]
fn new_signatures_avoid_the_types_of_dependencies() {
    rejects("«|pub fn f(x: tonic::Code) {}»", "avoid tonic::Code");
    rejects("«|pub struct S { pub x: jiff::Span, y: u8 }»", "avoid jiff");
    accepts("«|#[doc(hidden)] pub fn f(x: tonic::Code) {} pub fn g(x: std::fs::File) {}»");
    accepts("«|pub use m::*; mod m {» pub fn f(x: tonic::Code) {} «|}»");
}

#[test]
fn other_additions_are_accepted() {
    accepts("«|#[derive(Clone)]» pub struct S; «|impl S { pub fn f() {} } pub fn g() {}»");
    accepts("pub struct S { x: u8, «|pub y: u8» }");
    accepts("#[non_exhaustive] pub struct S { pub x: u8, «|pub y: u8» }");
    accepts("#[non_exhaustive] pub enum E { #[non_exhaustive] A { «|x: u8» }, «|B» }");
    accepts("pub trait T { fn f()«;|{}» «|fn g() {}» }");
    accepts("«#[cfg(feature = \"x\")]|» pub «|const» fn f() {}");
}

#[test]
fn refactoring_is_accepted() {
    accepts("«|pub use m::*; mod m {» pub struct S; pub fn f(x: S) {} «|}»");
    accepts("«|pub use f::f; mod f {» pub fn f() {} «|}»");
    accepts("pub use m::f; mod m { mod f { «pub struct S;|» } pub fn f() {} }");
    accepts("pub struct «S|R; pub use R as S»; pub fn f(x: «S|R») {}");
    accepts("pub enum «E|F» { A } «|pub type E = F;»");
    accepts("pub fn f«<'a, T>(x: &'a T)|<'b, U>(mut y: &'b U,)» {}");
    accepts("pub struct S; impl S { pub fn f() -> «S|Self» {} }");
    accepts("type R<T> = Result<T, u8>; pub fn f() -> «R<()>|std::result::Result<(), u8>» {}");
    accepts("«#[derive(Debug)]|impl std::fmt::Debug for S {}» pub struct S;");
}

#[test]
fn types_without_a_public_path_are_followed() {
    accepts("mod m { pub struct «S|R»(pub u8); } pub fn f() -> m::«S|R» {}");
    rejects(
        "mod m { pub struct «S(pub u8)|R(u8)»; } pub fn f() -> m::«S|R» {}",
        ".0: removed",
    );
}

#[test]
fn macros_are_expanded() {
    let rules = "macro_rules! m {
        (@$name:ident) => { pub fn $name() {} };
        ($($name:ident $(: $field:ty)?),+) => { pub enum E { $($name$(($field))?),+ } };
    }";
    rejects(&format!("{rules} m!(A, B: «u8|u16»);"), "B.0: changed");
    rejects(
        &format!("{rules} m!(A); impl E {{ m!(@«f|g»); }}"),
        "f: removed",
    );
    accepts(&format!(
        "{rules} «m!(A, B: u8);|pub enum E {{ A, B(u8) }}»"
    ));
}
