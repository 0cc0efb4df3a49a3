//! Flags: definitions, values, and pflag's grammar.

use std::time::Duration;

use super::{Arg, UsageError, ValueError};
use etcd_base::go::{
    parse_bool, parse_csv, parse_duration, parse_duration_with_days, parse_int, parse_uint,
};

pub struct Flag {
    pub name: &'static str,
    pub short: Option<char>,
    /// A former name that is still accepted.
    pub alias: Option<&'static str>,
    pub kind: FlagKind,
    /// The default, as it would be given on the command line.
    pub default: &'static str,
    pub help: &'static str,
    /// Values offered by shell completion.
    pub values: &'static [&'static str],
    /// Not shown in help.
    pub hidden: bool,
    /// Not in etcd: shown only in interactive help.
    pub beyond: bool,
    /// It has no effect without one of these flags.
    pub needs: &'static [&'static str],
    /// With these flags, either it or the other would have no effect.
    pub excludes: &'static [&'static str],
}

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagKind {
    /// True if given; a value must follow `=`.
    Bool,
    /// Arbitrary bytes.
    Text,
    /// Comma-separated, accumulated over repetitions.
    List,
    Int,
    Uint,
    Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FlagValue {
    Bool(bool),
    Text(Vec<u8>),
    List(Vec<String>),
    /// An integer, or a duration in nanoseconds.
    Int(i64),
    Uint(u64),
}

impl FlagKind {
    /// The type's name in help; empty for [`FlagKind::Bool`].
    pub fn name(self) -> &'static str {
        match self {
            Self::Bool => "",
            Self::Text => "string",
            Self::List => "strings",
            Self::Int => "int",
            Self::Uint => "uint",
            Self::Duration => "duration",
        }
    }
}

impl Flag {
    const fn new(kind: FlagKind, name: &'static str, help: &'static str) -> Self {
        Self {
            name,
            short: None,
            alias: None,
            kind,
            default: "",
            help,
            values: &[],
            hidden: false,
            beyond: false,
            needs: &[],
            excludes: &[],
        }
    }

    pub const fn bool(name: &'static str, help: &'static str) -> Self {
        Self::new(FlagKind::Bool, name, help)
    }

    pub const fn text(name: &'static str, help: &'static str) -> Self {
        Self::new(FlagKind::Text, name, help)
    }

    pub const fn list(name: &'static str, help: &'static str) -> Self {
        Self::new(FlagKind::List, name, help)
    }

    pub const fn int(name: &'static str, help: &'static str) -> Self {
        Self::new(FlagKind::Int, name, help)
    }

    pub const fn uint(name: &'static str, help: &'static str) -> Self {
        Self::new(FlagKind::Uint, name, help)
    }

    pub const fn duration(name: &'static str, help: &'static str) -> Self {
        Self::new(FlagKind::Duration, name, help)
    }

    /// Sets the default.
    pub const fn or(mut self, default: &'static str) -> Self {
        self.default = default;
        self
    }

    pub const fn alias(mut self, name: &'static str) -> Self {
        self.alias = Some(name);
        self
    }

    /// Sets the one-letter form.
    pub const fn short(mut self, letter: char) -> Self {
        self.short = Some(letter);
        self
    }

    /// Marks a flag that etcd does not have.
    pub const fn beyond(mut self) -> Self {
        self.beyond = true;
        self
    }

    pub const fn needing(mut self, one_of: &'static [&'static str]) -> Self {
        self.needs = one_of;
        self
    }

    pub const fn excluding(mut self, others: &'static [&'static str]) -> Self {
        self.excludes = others;
        self
    }

    /// Sets the values offered by completion.
    pub const fn offering(mut self, values: &'static [&'static str]) -> Self {
        self.values = values;
        self
    }

    /// Parses a value of this flag.
    fn read(&self, given: &[u8], accepts_days: bool) -> Result<FlagValue, ValueError> {
        let text = String::from_utf8_lossy(given);
        Ok(match self.kind {
            FlagKind::Bool => FlagValue::Bool(parse_bool(&text)?),
            FlagKind::Text => FlagValue::Text(given.to_vec()),
            FlagKind::List if given.is_empty() => FlagValue::List(Vec::new()),
            FlagKind::List => FlagValue::List(parse_csv(&text)?),
            FlagKind::Int => FlagValue::Int(parse_int(&text, 0)?),
            FlagKind::Uint => FlagValue::Uint(parse_uint(&text, 0)?),
            FlagKind::Duration if accepts_days => FlagValue::Int(parse_duration_with_days(&text)?),
            FlagKind::Duration => FlagValue::Int(parse_duration(&text)?),
        })
    }

    fn default_value(&self) -> FlagValue {
        let default = self.read(self.default.as_bytes(), true);
        default.unwrap_or(match self.kind {
            FlagKind::Bool => FlagValue::Bool(false),
            FlagKind::Uint => FlagValue::Uint(0),
            _ => FlagValue::Int(0),
        })
    }
}

/// The flags of an invocation: known flags and given values.
#[derive(Clone, Default)]
pub struct Flags {
    pub known: Vec<&'static Flag>,
    given: Vec<(&'static Flag, FlagValue)>,
    /// The names of the flags that etcd lacks because it lacks their command.
    pub(crate) beyond: Vec<&'static str>,
}

pub static HELP: Flag = Flag::bool("help", "help for this command").short('h');

impl Flags {
    /// Without values. Earlier flags hide later ones of the same name.
    pub fn new(known: impl IntoIterator<Item = &'static Flag>) -> Self {
        Self {
            known: known.into_iter().collect(),
            given: Vec::new(),
            beyond: Vec::new(),
        }
    }

    pub fn find(&self, name: &str) -> Option<&'static Flag> {
        let mut known = self.known.iter();
        known
            .find(|flag| flag.name == name || flag.alias == Some(name))
            .copied()
    }

    pub(crate) fn find_short(&self, letter: char) -> Option<&'static Flag> {
        let mut known = self.known.iter();
        known.find(|flag| flag.short == Some(letter)).copied()
    }

    /// Whether it was given on the command line or in the environment.
    pub fn is_given(&self, name: &str) -> bool {
        self.given.iter().any(|(flag, _)| flag.name == name)
    }

    /// Says which flag has no effect. Not an error, because scripts may pass any combination.
    /// For the command line only: a variable is meant for many commands.
    pub fn ignored(&self) -> Option<String> {
        let given = self.given.iter();
        let changed = given.filter(|(flag, value)| *value != flag.default_value());
        let changed: Vec<_> = changed.map(|(flag, _)| *flag).collect();
        let is_changed = |name: &&str| changed.iter().any(|flag| flag.name == *name);
        for Flag {
            name,
            needs,
            excludes,
            ..
        } in &changed
        {
            if let Some(other) = excludes.iter().copied().find(is_changed) {
                return Some(format!(
                    "--{name} does not work with --{other}, so one of them is ignored"
                ));
            }
            if !needs.is_empty() && !needs.iter().any(is_changed) {
                return Some(format!(
                    "--{name} is ignored: it requires --{}",
                    needs.join(" or --")
                ));
            }
        }
        None
    }

    /// Its value, or its default.
    pub fn get(&self, name: &str) -> FlagValue {
        let given = self.given.iter().find(|(flag, _)| flag.name == name);
        if let Some((_, value)) = given {
            return value.clone();
        }
        let flag = self.find(name);
        debug_assert!(flag.is_some(), "there is no flag --{name}");
        flag.map_or(FlagValue::Int(0), Flag::default_value)
    }

    pub fn bool(&self, name: &str) -> bool {
        self.get(name) == FlagValue::Bool(true)
    }

    /// The value of a [`FlagKind::Int`] or [`FlagKind::Duration`] flag.
    pub fn int(&self, name: &str) -> i64 {
        match self.get(name) {
            FlagValue::Int(number) => number,
            _ => 0,
        }
    }

    /// The value of a [`FlagKind::Duration`] flag; negative ones count as zero.
    pub fn duration(&self, name: &str) -> Duration {
        Duration::from_nanos(u64::try_from(self.int(name)).unwrap_or_default())
    }

    pub fn uint(&self, name: &str) -> u64 {
        match self.get(name) {
            FlagValue::Uint(number) => number,
            _ => 0,
        }
    }

    pub fn bytes(&self, name: &str) -> Vec<u8> {
        match self.get(name) {
            FlagValue::Text(bytes) => bytes,
            _ => Vec::new(),
        }
    }

    /// The value of a [`FlagKind::Text`] flag as a string.
    pub fn text(&self, name: &str) -> String {
        String::from_utf8_lossy(&self.bytes(name)).into_owned()
    }

    pub fn list(&self, name: &str) -> Vec<String> {
        match self.get(name) {
            FlagValue::List(list) => list,
            _ => Vec::new(),
        }
    }

    /// Sets a flag from the command line or the environment.
    pub fn set(&mut self, flag: &'static Flag, given: &[u8]) -> Result<(), UsageError> {
        let accepts_days = flag.beyond || self.beyond.contains(&flag.name);
        let value = flag.read(given, accepts_days);
        let value = value.map_err(|source| UsageError::InvalidValue {
            flag: flag.name,
            short: flag.short,
            value: given.to_vec(),
            source,
        })?;
        let mut given = self.given.iter_mut();
        match (given.find(|(given, _)| given.name == flag.name), value) {
            (Some((_, FlagValue::List(list))), FlagValue::List(more)) => list.extend(more),
            (Some((_, slot)), value) => *slot = value,
            (None, value) => self.given.push((flag, value)),
        }
        Ok(())
    }

    /// Parses all flags and returns the remaining arguments.
    pub fn parse(&mut self, args: &[Arg]) -> Result<Vec<Arg>, UsageError> {
        let mut rest = Vec::new();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            match arg.as_slice() {
                b"--" => {
                    rest.extend(args.cloned());
                    break;
                }
                [b'-', b'-', long @ ..] => self.parse_long(arg, long, &mut args)?,
                [b'-', shorts @ ..] if !shorts.is_empty() => {
                    self.parse_shorts(shorts, &mut args)?;
                }
                _ => rest.push(arg.clone()),
            }
        }
        Ok(rest)
    }

    fn parse_long<'a>(
        &mut self,
        arg: &[u8],
        long: &[u8],
        args: &mut impl Iterator<Item = &'a Arg>,
    ) -> Result<(), UsageError> {
        if long.starts_with(b"-") || long.starts_with(b"=") {
            return Err(UsageError::FlagSyntax(arg.to_vec()));
        }
        let mut parts = long.splitn(2, |byte| *byte == b'=');
        let name = String::from_utf8_lossy(parts.next().unwrap_or_default());
        let flag = self
            .find(&name)
            .ok_or_else(|| UsageError::UnknownFlag(name.to_string()))?;
        match parts.next() {
            Some(value) => self.set(flag, value),
            None if flag.kind == FlagKind::Bool => self.set(flag, b"true"),
            None => match args.next() {
                Some(value) => self.set(flag, value),
                None => Err(UsageError::MissingValue(name.into_owned())),
            },
        }
    }

    /// `-w json`, `-wjson`, `-w=json`, and combined letters without values.
    fn parse_shorts<'a>(
        &mut self,
        shorts: &[u8],
        args: &mut impl Iterator<Item = &'a Arg>,
    ) -> Result<(), UsageError> {
        let mut left = shorts;
        while let [letter, tail @ ..] = left {
            let letter = char::from(*letter);
            let flag = self
                .find_short(letter)
                .ok_or_else(|| UsageError::UnknownShorthand {
                    letter,
                    letters: String::from_utf8_lossy(left).into_owned(),
                })?;
            match tail {
                [b'=', value @ ..] if !value.is_empty() => return self.set(flag, value),
                _ if flag.kind == FlagKind::Bool => self.set(flag, b"true")?,
                [] => {
                    let missing = UsageError::MissingShorthandValue(letter);
                    return self.set(flag, args.next().ok_or(missing)?);
                }
                value => return self.set(flag, value),
            }
            left = tail;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    static FLAGS: [Flag; 6] = [
        Flag::bool("prefix", ""),
        Flag::int("limit", ""),
        Flag::text("write-out", "").short('w').or("simple"),
        Flag::bool("interactive", "").short('i'),
        Flag::list("endpoints", "").or("a:1"),
        Flag::duration("timeout", "").or("5s"),
    ];

    fn parse(line: &str) -> Result<(Flags, Vec<String>), UsageError> {
        let args: Vec<Arg> = line
            .split(' ')
            .map(|word| word.as_bytes().to_vec())
            .collect();
        let mut flags = Flags::new(&FLAGS);
        let rest = flags.parse(&args)?;
        Ok((
            flags,
            rest.into_iter()
                .map(|arg| String::from_utf8(arg).unwrap())
                .collect(),
        ))
    }

    #[test]
    fn flags_are_parsed_in_any_position_and_form() {
        let (flags, rest) =
            parse("a --prefix b --limit 5 -wjson --endpoints=x:1,y:2 --endpoints z:3 -- --c")
                .unwrap();
        assert_eq!(rest, ["a", "b", "--c"]);
        assert!(flags.bool("prefix"));
        assert_eq!(flags.int("limit"), 5);
        assert_eq!(flags.text("write-out"), "json");
        assert_eq!(flags.list("endpoints"), ["x:1", "y:2", "z:3"]);
        assert_eq!(flags.int("timeout"), 5_000_000_000);
        let (flags, rest) = parse("--prefix false -iw=fields").unwrap();
        assert_eq!(
            (flags.bool("prefix"), rest),
            (true, vec!["false".to_owned()])
        );
        assert!(flags.bool("interactive"));
        assert_eq!(flags.text("write-out"), "fields");
        let (flags, _) = parse(r#"--endpoints="x:1","y:2""#).unwrap();
        assert_eq!(flags.list("endpoints"), ["x:1", "y:2"]);
        let (flags, _) = parse("--prefix=false --endpoints=").unwrap();
        assert!(!flags.bool("prefix") && flags.is_given("prefix"));
        assert_eq!(flags.list("endpoints"), Vec::<String>::new());
    }

    #[test]
    fn errors_match_pflag() {
        let error = |line| parse(line).err().unwrap().to_string();
        assert_eq!(error("--bogus"), "unknown flag: --bogus");
        assert_eq!(error("-z"), "unknown shorthand flag: 'z' in -z");
        assert_eq!(error("-iz"), "unknown shorthand flag: 'z' in -z");
        assert_eq!(error("--limit"), "flag needs an argument: --limit");
        assert_eq!(error("-w"), "flag needs an argument: 'w' in -w");
        assert_eq!(error("---x"), "bad flag syntax: ---x");
        assert_eq!(
            error("--limit x"),
            "invalid argument \"x\" for \"--limit\" flag: strconv.ParseInt: parsing \"x\": invalid syntax"
        );
        assert_eq!(
            error("--timeout 5"),
            "invalid argument \"5\" for \"--timeout\" flag: time: missing unit in duration \"5\""
        );
    }

    #[test]
    fn a_lone_dash_is_an_argument() {
        assert_eq!(parse("- --prefix").unwrap().1, ["-"]);
    }
}
