//! Syslog records in Docker's formats. No tag, label or line can start a second record.

use jiff::tz::TimeZone;
use swarm_model::{LogOrigin, Syslog, SyslogAddress, SyslogFormat};
use swarm_runtime::logs::{LogEntry, Stream};

/// Field lengths from RFC 5424, section 6.
const MAX_HOSTNAME_LEN: usize = 255;
const MAX_APP_NAME_LEN: usize = 48;
const MAX_SD_NAME_LEN: usize = 32;
/// The structured data element for labels and variables. 32473 is the example enterprise number of RFC 5612.
const ATTRIBUTES_ID: &str = "attrs@32473";

pub(super) struct Encoder {
    facility: u8,
    time_format: &'static str,
    zone: TimeZone,
    /// The fields between the timestamp and the message.
    header: String,
    /// Whether each record starts with its length (RFC 5425).
    has_length_prefix: bool,
}

impl Encoder {
    pub fn new(options: &Syslog, origin: &LogOrigin) -> Self {
        let (host, pid) = (header_field(&origin.hostname, MAX_HOSTNAME_LEN), std::process::id());
        let [tag, app, id] =
            [usize::MAX, MAX_APP_NAME_LEN, MAX_SD_NAME_LEN].map(|limit| header_field(&origin.tag, limit));
        let rfc5424 = || format!("{host} {app} {pid} {id} {}", structured_data(origin));
        let (time_format, header) = match options.format {
            SyslogFormat::Unix => ("%b %e %H:%M:%S", format!("{tag}[{pid}]:")),
            SyslogFormat::Rfc3164 => ("%b %e %H:%M:%S", format!("{host} {tag}[{pid}]:")),
            // The 1 is the protocol version.
            SyslogFormat::Rfc5424 => ("1 %Y-%m-%dT%H:%M:%S%:z", rfc5424()),
            SyslogFormat::Rfc5424Micro => ("1 %Y-%m-%dT%H:%M:%S%.6f%:z", rfc5424()),
        };
        let has_length_prefix = matches!(options.address, SyslogAddress::Tls(..))
            && matches!(options.format, SyslogFormat::Rfc5424 | SyslogFormat::Rfc5424Micro);
        // An RFC 3164 timestamp has no offset, and receivers read it as local time.
        let zone = std::fs::read("/etc/localtime").ok().and_then(|data| TimeZone::tzif("Local", &data).ok());
        let zone = zone.unwrap_or(TimeZone::UTC);
        Self { facility: options.facility, time_format, zone, header, has_length_prefix }
    }

    pub fn encode_record(&self, entry: &LogEntry) -> Vec<u8> {
        let priority = self.facility * 8 + severity(entry.stream);
        let time = entry.time.to_zoned_datetime(self.zone.clone()).strftime(self.time_format);
        let mut record = format!("<{priority}>{time} {} ", self.header).into_bytes();
        // An entry has no newline, but some receivers also end a record at NUL.
        record.extend(entry.bytes.iter().map(|&byte| if byte == 0 { b' ' } else { byte }));
        record.push(b'\n');
        if self.has_length_prefix {
            [format!("{} ", record.len()).into_bytes(), record].concat()
        } else {
            record
        }
    }
}

/// Returns the syslog severity: `info` for stdout, `err` for stderr.
pub(super) fn severity(stream: Stream) -> u8 {
    match stream {
        Stream::Stdout => 6,
        Stream::Stderr => 3,
    }
}

/// Converts `text` to a header field: printable ASCII without spaces, and never empty.
fn header_field(text: &str, limit: usize) -> String {
    let text = if text.is_empty() { "-" } else { text };
    text.chars().take(limit).map(|letter| if letter.is_ascii_graphic() { letter } else { '_' }).collect()
}

fn structured_data(origin: &LogOrigin) -> String {
    if origin.attributes.is_empty() {
        return "-".to_owned();
    }
    let parameter = |(key, value): (&String, &String)| {
        let name = header_field(key, MAX_SD_NAME_LEN).replace(['=', ']', '"'], "_");
        let value = value.replace('\\', r"\\").replace('"', "\\\"").replace(']', r"\]");
        format!(" {name}=\"{}\"", value.replace(char::is_control, " "))
    };
    format!("[{ATTRIBUTES_ID}{}]", origin.attributes.iter().map(parameter).collect::<String>())
}

#[cfg(test)]
mod tests {
    use swarm_model::{SyslogTls, TaskId};

    use super::*;

    #[test]
    fn every_format_makes_exactly_one_record() {
        let [name, image, hostname, tag] = ["web.1", "web", "node", "a\nb"].map(str::to_owned);
        let attributes = [("k=".to_owned(), "\"]\n".to_owned())].into();
        let origin = LogOrigin { task: TaskId::from_u128(1), name, image, hostname, tag, attributes };
        let time = "2026-03-04T05:06:07.5Z".parse().unwrap();
        let entry = LogEntry { time, stream: Stream::Stderr, bytes: b"x\0y".to_vec(), partial: false };
        let pid = std::process::id();
        let fields = format!(r#"node a_b {pid} a_b [attrs@32473 k_="\"\] "]"#);
        for (format, expected) in [
            (SyslogFormat::Unix, format!("Mar  4 05:06:07 a_b[{pid}]:")),
            (SyslogFormat::Rfc3164, format!("Mar  4 05:06:07 node a_b[{pid}]:")),
            (SyslogFormat::Rfc5424, format!("1 2026-03-04T05:06:07+00:00 {fields}")),
            (SyslogFormat::Rfc5424Micro, format!("1 2026-03-04T05:06:07.500000+00:00 {fields}")),
        ] {
            let tls = SyslogTls { ca_cert: None, cert_and_key: None, skip_verify: false };
            let options = Syslog { address: SyslogAddress::Local, facility: 3, format, tls };
            let encoder = Encoder { zone: TimeZone::UTC, ..Encoder::new(&options, &origin) };
            assert_eq!(
                String::from_utf8(encoder.encode_record(&entry)).unwrap(),
                format!("<27>{expected} x y\n")
            );
        }
    }
}
