//! Reads the state of units from systemd's private D-Bus socket, with a minimal encoder for the one call needed.
//! `systemctl show` is too expensive for several queries a second, because it makes systemd compute hundreds of
//! properties each time.
//!
//! This is only a shortcut: anything unexpected gives `None`, and the caller runs `systemctl`.

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

const SOCKET: &str = "/run/systemd/private";
const MAX_MESSAGE: usize = 1 << 20;
const METHOD_CALL: u8 = 1;
const METHOD_RETURN: u8 = 2;
const SIGNAL: u8 = 4;
/// The properties of a service whose state has never changed. The numeric ones are left out, and so read as 0.
const NEVER_STARTED: &str = "ActiveState=inactive\nSubState=dead\nResult=success\n";

/// An interface and the name of a property.
type Property = (&'static str, &'static str);

const LOAD_STATE: Property = ("Unit", "LoadState");
const UNIT_FILE_STATE: Property = ("Unit", "UnitFileState");
const CHANGED_AT: Property = ("Unit", "StateChangeTimestampMonotonic");
pub(super) const PROPERTIES: [Property; 8] = [
    CHANGED_AT,
    LOAD_STATE,
    ("Unit", "ActiveState"),
    ("Unit", "SubState"),
    UNIT_FILE_STATE,
    ("Service", "Result"),
    ("Service", "NRestarts"),
    ("Service", "MainPID"),
];

/// Returns the text that `systemctl show` would print for these units.
pub(super) async fn show(units: &[String]) -> Option<String> {
    #[cfg(feature = "testing")]
    crate::edge::seam::refuse_network().ok()?;
    let mut bus = Bus::open(UnixStream::connect(SOCKET).await.ok()?).await?;
    let mut blocks = Vec::new();
    for unit in units {
        blocks.push(bus.show_unit(unit).await?);
    }
    Some(blocks.join("\n"))
}

struct Bus {
    stream: BufReader<UnixStream>,
    serial: u32,
}

impl Bus {
    async fn open(stream: UnixStream) -> Option<Self> {
        let mut stream = BufReader::new(stream);
        let user = hex::encode(nix::unistd::geteuid().to_string());
        stream.write_all(format!("\0AUTH EXTERNAL {user}\r\nBEGIN\r\n").as_bytes()).await.ok()?;
        let mut line = String::new();
        stream.read_line(&mut line).await.ok()?;
        line.starts_with("OK ").then_some(Self { stream, serial: 0 })
    }

    async fn show_unit(&mut self, unit: &str) -> Option<String> {
        // Ask as little as possible about an unused unit, because systemd reads it from the disk again for each
        // property.
        let load_state = self.get(unit, &[LOAD_STATE]).await?.pop()?;
        if load_state == "not-found" {
            return Some("LoadState=not-found\n".to_owned());
        }
        if self.get(unit, &[CHANGED_AT]).await? == ["0"] {
            let file_state = self.get(unit, &[UNIT_FILE_STATE]).await?.pop()?;
            return Some(format!("LoadState={load_state}\nUnitFileState={file_state}\n{NEVER_STARTED}"));
        }

        // `PROPERTIES` begins with the time of the last change. Read it again at the end: if it differs, the unit has
        // changed meanwhile, and the values may not fit together.
        let mut asked = PROPERTIES.to_vec();
        asked.push(CHANGED_AT);
        let values = self.get(unit, &asked).await?;
        if values.first() != values.last() {
            return None;
        }
        let lines =
            PROPERTIES.iter().zip(&values).map(|((_, name), value)| [name, "=", value, "\n"].concat());
        Some(lines.collect())
    }

    /// Requests the properties in one batch. systemd replies in order, and may send signals in between.
    async fn get(&mut self, unit: &str, properties: &[Property]) -> Option<Vec<String>> {
        let mut calls = Vec::new();
        for property in properties {
            self.serial += 1;
            calls.extend(encode_get_call(self.serial, unit, *property)?);
        }
        self.stream.write_all(&calls).await.ok()?;
        let mut values = Vec::new();
        while values.len() < properties.len() {
            match self.receive().await? {
                (METHOD_RETURN, body) => values.push(decode_variant(&body)?),
                (SIGNAL, _) => {}
                _ => return None,
            }
        }
        Some(values)
    }

    /// The type and the body of the next message. Its 16-byte header starts with `l` for little-endian and the
    /// type, and has the body's length at offset 4 and that of the header fields at 12.
    async fn receive(&mut self) -> Option<(u8, Vec<u8>)> {
        let mut head = [0; 16];
        self.stream.read_exact(&mut head).await.ok()?;
        let [b'l', kind, ..] = head else { return None };
        let body_length = length(&head, 4)?;
        let fields_length = length(&head, 12)?.next_multiple_of(8);
        let mut rest = vec![0; fields_length + body_length];
        self.stream.read_exact(&mut rest).await.ok()?;
        Some((kind, rest.split_off(fields_length)))
    }
}

/// The message that calls `Properties.Get`.
fn encode_get_call(serial: u32, unit: &str, (interface, name): Property) -> Option<Vec<u8>> {
    let escape = |byte: u8| {
        if byte.is_ascii_alphanumeric() { char::from(byte).to_string() } else { format!("_{byte:02x}") }
    };
    let path = format!("/org/freedesktop/systemd1/unit/{}", unit.bytes().map(escape).collect::<String>());
    let mut fields = Vec::new();
    // The header fields 1 to 3 are the object's path, the interface and the method. Each has its code, a signature
    // (its length, `o` for a path or `s` for a string, and a zero byte), and the value, padded to eight bytes.
    for (code, signature, text) in
        [(1, b'o', path.as_str()), (2, b's', "org.freedesktop.DBus.Properties"), (3, b's', "Get")]
    {
        fields.extend([code, 1, signature, 0]);
        put_string(&mut fields, text)?;
        fields.resize(fields.len().next_multiple_of(8), 0);
    }
    // Header field 8 is the signature (`g`) of the body: two strings (`ss`).
    fields.extend(b"\x08\x01g\0\x02ss\0");
    let mut body = Vec::new();
    put_string(&mut body, &format!("org.freedesktop.systemd1.{interface}"))?;
    put_string(&mut body, name)?;

    // Little-endian, the message's type, no flags, protocol version 1.
    let mut message = vec![b'l', METHOD_CALL, 0, 1];
    message.extend(u32::try_from(body.len()).ok()?.to_le_bytes());
    message.extend(serial.to_le_bytes());
    message.extend(u32::try_from(fields.len()).ok()?.to_le_bytes());
    Some([message, fields, body].concat())
}

fn put_string(to: &mut Vec<u8>, text: &str) -> Option<()> {
    to.resize(to.len().next_multiple_of(4), 0);
    to.extend(u32::try_from(text.len()).ok()?.to_le_bytes());
    to.extend(text.bytes().chain([0]));
    Some(())
}

/// Decodes a D-Bus variant as text. After three bytes of signature, and padding, it has a `u32` (`u`) at offset 4,
/// a `u64` (`t`) at 8, or a string (`s`) with its length at 4 and its bytes at 8.
fn decode_variant(body: &[u8]) -> Option<String> {
    Some(match body.get(..3)? {
        b"\x01s\0" => String::from_utf8(body.get(8..8 + length(body, 4)?)?.to_vec()).ok()?,
        b"\x01u\0" => u32::from_le_bytes(bytes(body, 4)?).to_string(),
        b"\x01t\0" => u64::from_le_bytes(bytes(body, 8)?).to_string(),
        _ => return None,
    })
}

fn length(message: &[u8], at: usize) -> Option<usize> {
    usize::try_from(u32::from_le_bytes(bytes(message, at)?)).ok().filter(|length| *length <= MAX_MESSAGE)
}

fn bytes<const N: usize>(message: &[u8], at: usize) -> Option<[u8; N]> {
    message.get(at..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: u8, body: &[u8]) -> Vec<u8> {
        let head = [b'l', kind, 0, 1, body.len().try_into().unwrap(), 0, 0, 0, 1, 0, 0, 0, 7, 0, 0, 0];
        [&head[..], b"\x08\x01g\0\x01v\0\0", body].concat()
    }

    fn text(value: &str) -> Vec<u8> {
        let mut body = b"\x01s\0".to_vec();
        put_string(&mut body, value).unwrap();
        message(METHOD_RETURN, &body)
    }

    fn time(at: u8) -> Vec<u8> {
        message(METHOD_RETURN, &[1, b't', 0, 0, 0, 0, 0, 0, at, 0, 0, 0, 0, 0, 0, 0])
    }

    fn answers(changed_at_the_end: u8) -> Vec<u8> {
        let number = |(kind, value)| message(METHOD_RETURN, &[1, kind, 0, 0, value, 0, 0, 0]);
        let texts = ["loaded", "active", "running", "enabled", "success"].map(text).concat();
        let numbers = [(b'u', 2), (b'u', 77)].map(number).concat();
        [text("loaded"), time(9), time(9), message(SIGNAL, b"news"), texts, numbers, time(changed_at_the_end)]
            .concat()
    }

    async fn show_unit(answers: &[u8]) -> Option<String> {
        let (ours, mut systemd) = UnixStream::pair().unwrap();
        systemd.write_all(&[b"OK 1234\r\n", answers].concat()).await.unwrap();
        systemd.shutdown().await.unwrap();
        Bus::open(ours).await?.show_unit("k3s.service").await
    }

    #[tokio::test]
    async fn answers_read_like_the_output_of_systemctl() {
        let shown = "StateChangeTimestampMonotonic=9\nLoadState=loaded\nActiveState=active\nSubState=running\n\
                     UnitFileState=enabled\nResult=success\nNRestarts=2\nMainPID=77\n";
        assert_eq!(show_unit(&answers(9)).await.unwrap(), shown);
        let unused = show_unit(&[text("loaded"), time(0), text("disabled")].concat()).await.unwrap();
        assert_eq!(unused, format!("LoadState=loaded\nUnitFileState=disabled\n{NEVER_STARTED}"));
        assert_eq!(show_unit(&text("not-found")).await.unwrap(), "LoadState=not-found\n");
    }

    #[tokio::test]
    async fn a_change_of_state_an_error_or_an_early_end_gives_no_answer() {
        assert_eq!(show_unit(&answers(10)).await, None);
        let whole = answers(9);
        assert_eq!(show_unit(&[message(3, b""), whole.clone()].concat()).await, None);
        for end in 0..whole.len() {
            assert_eq!(show_unit(&whole[..end]).await, None);
        }
    }
}
