//! Parses the container options that specs store as text. Validation and the nodes use the same parsers.

use std::ops::RangeInclusive;

/// Devices that a container may open, written as `TYPE MAJOR:MINOR ACCESS`, e.g. `c 189:* rw`. `None` matches all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceCgroupRule {
    pub is_block: Option<bool>,
    pub major: Option<u32>,
    pub minor: Option<u32>,
    /// A subset of `rwm`: read, write and mknod.
    pub access: String,
}

impl DeviceCgroupRule {
    pub fn parse(text: &str) -> Option<Self> {
        /// The kernel's device numbers have at most 20 bits.
        const NUMBER_LIMIT: u32 = 1 << 20;
        let (kind, rest) = text.split_once(' ')?;
        let (numbers, access) = rest.split_once(' ')?;
        let (major, minor) = numbers.split_once(':')?;
        let number = |text: &str| match text {
            "*" => Some(None),
            _ => text.parse().ok().filter(|number| *number < NUMBER_LIMIT).map(Some),
        };
        let is_block = match kind {
            "a" => None,
            "b" => Some(true),
            "c" => Some(false),
            _ => return None,
        };
        let is_access = (1..=3).contains(&access.len()) && access.chars().all(|one| "rwm".contains(one));
        is_access.then_some(Self {
            is_block,
            major: number(major)?,
            minor: number(minor)?,
            access: access.to_owned(),
        })
    }
}

/// Parses an address that an interface can have, e.g. `02:42:ac:11:00:02`. Multicast and zero addresses are invalid.
pub fn parse_mac_address(text: &str) -> Option<[u8; 6]> {
    let byte = |part: &str| {
        let is_byte = part.len() == 2 && part.bytes().all(|digit| digit.is_ascii_hexdigit());
        u8::from_str_radix(part, 16).ok().filter(|_| is_byte)
    };
    let bytes: [u8; 6] = text.split([':', '-']).map(byte).collect::<Option<Vec<_>>>()?.try_into().ok()?;
    (bytes[0] & 1 == 0 && bytes != [0; 6]).then_some(bytes)
}

/// Parses `PORT[-PORT][/PROTOCOL]` into the ports and the protocol, which is TCP by default.
pub fn parse_exposed_ports(text: &str) -> Option<(RangeInclusive<u16>, &'static str)> {
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = ["tcp", "udp", "sctp"].into_iter().find(|known| known.eq_ignore_ascii_case(protocol))?;
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let ports = first.parse().ok()?..=last.parse().ok()?;
    (!ports.is_empty() && text.len() <= "65535-65535/sctp".len()).then_some((ports, protocol))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_well_formed_values_are_parsed() {
        let rule =
            DeviceCgroupRule { is_block: Some(false), major: Some(189), minor: None, access: "rw".into() };
        assert_eq!(DeviceCgroupRule::parse("c 189:* rw"), Some(rule));
        for wrong in ["", "c 1:2", "c 1:2 ", "x 1:2 r", "c 1 r", "c 1:2 rx", "c 1:2 r\na", "c 4294967295:1 r"]
        {
            assert_eq!(DeviceCgroupRule::parse(wrong), None, "{wrong}");
        }
        assert_eq!(parse_mac_address("02:42:AC:11:00:0a"), Some([2, 0x42, 0xac, 0x11, 0, 10]));
        for wrong in ["", "02:42", "01:00:00:00:00:01", "00:00:00:00:00:00", "02:42:ac:11:00:+a"] {
            assert_eq!(parse_mac_address(wrong), None, "{wrong}");
        }
        assert_eq!(parse_exposed_ports("80"), Some((80..=80, "tcp")));
        assert_eq!(parse_exposed_ports("7-9/UDP"), Some((7..=9, "udp")));
        for wrong in ["", "9-7", "65536", "80/icmp", "80:80"] {
            assert_eq!(parse_exposed_ports(wrong), None, "{wrong}");
        }
    }
}
