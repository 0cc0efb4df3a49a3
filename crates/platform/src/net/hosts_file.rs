//! `/etc/hosts`, read by the rules of Go's library: in any encoding, and malformed lines are
//! ignored.

use std::net::IpAddr;

const FILE: &str = "/etc/hosts";

pub(super) struct HostsFile(String);

impl HostsFile {
    pub(super) fn of_system() -> Self {
        Self::new(&std::fs::read(FILE).unwrap_or_default())
    }

    pub(super) fn new(bytes: &[u8]) -> Self {
        Self(encoding_rs::UTF_8.decode(bytes).0.into_owned())
    }

    /// Each name, without a dot at its end, and its address.
    fn entries(&self) -> impl Iterator<Item = (&str, IpAddr)> {
        let entries = self.0.lines().filter_map(|line| {
            let mut words = line.split('#').next()?.split_ascii_whitespace();
            let address = words.next()?.parse::<IpAddr>().ok()?.to_canonical();
            Some(words.map(move |name| (name.trim_end_matches('.'), address)))
        });
        entries.flatten()
    }

    /// The addresses on all lines with this name.
    pub(super) fn addresses(&self, host: &str) -> Vec<IpAddr> {
        let host = host.trim_end_matches('.');
        let entries = self.entries();
        let found = entries.filter(|(name, _)| name.eq_ignore_ascii_case(host));
        found.map(|(_, address)| address).collect()
    }

    /// The names on all lines with this address, each as it is written and in lower case.
    pub(super) fn names(&self, address: IpAddr) -> Vec<String> {
        let found = self.entries().filter(|(_, listed)| *listed == address);
        let spellings = found.flat_map(|(name, _)| [name.to_owned(), name.to_ascii_lowercase()]);
        let mut names: Vec<_> = spellings.collect();
        names.dedup();
        names
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_encoding_is_read_and_malformed_lines_are_ignored() {
        let hosts = HostsFile::new(
            b"\xef\xbb\xbf10.0.0.1 db_1 DB.test. # f\xfcr die Datenbank\r\n\
              10.0.0.999 db_1\n\
              10.0.0.9\n\
              # 10.0.0.3 db_1\n\
              ::ffff:10.0.0.2\tm\xfcller db_1#other",
        );
        let [first, second] = [1, 2].map(|last| IpAddr::from([10, 0, 0, last]));
        assert_eq!(hosts.addresses("DB_1."), [first, second]);
        assert_eq!(hosts.addresses("db.test"), [first]);
        assert!(hosts.addresses("other").is_empty());
        assert_eq!(hosts.names(first), ["db_1", "DB.test", "db.test"]);
        let wide = "\u{feff}10.0.0.1 db\r\n"
            .encode_utf16()
            .flat_map(u16::to_le_bytes);
        assert_eq!(
            HostsFile::new(&Vec::from_iter(wide)).addresses("db"),
            [first]
        );
    }
}
