//! Reads the state of units from systemd's private D-Bus socket, which exists even without a bus daemon.
//! `systemctl show` is too expensive for several queries a second, because it makes systemd compute hundreds of
//! properties each time.
//!
//! zbus encodes and decodes the messages. Its `Connection` cannot be used: on this socket, systemd gives a
//! well-known name as the sender of its messages, and zbus accepts only unique names there.
//!
//! This is only a shortcut: anything unexpected gives `None`, and the caller runs `systemctl`.

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use zbus::message::{PrimaryHeader, Type};
use zbus::wire::serialized::{Context, Data};
use zbus::{Message, Variant};

const SOCKET: &str = "/run/systemd/private";
/// The start of a message, from which its length follows.
const HEAD_BYTES: usize = 16;
const MAX_MESSAGE: usize = 1 << 20;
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
}

impl Bus {
    async fn open(stream: UnixStream) -> Option<Self> {
        let mut stream = BufReader::new(stream);
        let user = hex::encode(nix::unistd::geteuid().to_string());
        stream.write_all(format!("\0AUTH EXTERNAL {user}\r\nBEGIN\r\n").as_bytes()).await.ok()?;
        let mut line = String::new();
        stream.read_line(&mut line).await.ok()?;
        line.starts_with("OK ").then_some(Self { stream })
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
            calls.extend_from_slice(build_get_call(unit, *property).ok()?.data());
        }
        self.stream.write_all(&calls).await.ok()?;

        let mut values = Vec::new();
        while values.len() < properties.len() {
            match self.receive().await? {
                (Type::MethodReturn, body) => values.push(decode_value(&body)?),
                (Type::Signal, _) => {}
                _ => return None,
            }
        }
        Some(values)
    }

    /// The type and the body of the next message.
    async fn receive(&mut self) -> Option<(Type, Data<'static, 'static>)> {
        let mut head = [0; HEAD_BYTES];
        self.stream.read_exact(&mut head).await.ok()?;
        let (header, length) = PrimaryHeader::parse_with_len(&head).ok()?;
        if length > MAX_MESSAGE {
            return None;
        }

        let mut rest = vec![0; length - HEAD_BYTES];
        self.stream.read_exact(&mut rest).await.ok()?;
        let body = rest.split_off(rest.len() - usize::try_from(header.body_len()).ok()?);
        Some((header.msg_type(), Data::new(body, Context::new(header.endian_sig().into(), 0))))
    }
}

fn build_get_call(unit: &str, (interface, name): Property) -> zbus::Result<Message> {
    let escape = |byte: u8| {
        if byte.is_ascii_alphanumeric() { char::from(byte).to_string() } else { format!("_{byte:02x}") }
    };
    let path = format!("/org/freedesktop/systemd1/unit/{}", unit.bytes().map(escape).collect::<String>());

    Message::method_call(path, "Get")
        .interface("org.freedesktop.DBus.Properties")
        .build(&(format!("org.freedesktop.systemd1.{interface}"), name))
}

fn decode_value(body: &Data<'_, '_>) -> Option<String> {
    let (value, _) = body.deserialize::<Variant<'_>>().ok()?;
    match value {
        Variant::Str(text) => Some(text.as_str().to_owned()),
        Variant::U32(number) => Some(number.to_string()),
        Variant::U64(number) => Some(number.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call() -> Message {
        build_get_call("k3s.service", LOAD_STATE).unwrap()
    }

    /// With systemd's name as the sender, which zbus refuses to write.
    fn reply(value: impl Into<Variant<'static>>) -> Vec<u8> {
        let message = Message::method_return(&call().header()).sender(":rg.freedesktop.systemd1");
        let mut bytes = message.build(&value.into()).unwrap().data().to_vec();
        let sender = bytes.windows(4).position(|start| start == b":rg.").unwrap();
        bytes[sender] = b'o';
        bytes
    }

    fn answers(changed_at_the_end: u64) -> Vec<u8> {
        let signal = Message::signal("/", "org.example.News", "Changed").build(&"news").unwrap();
        let texts = ["loaded", "active", "running", "enabled", "success"].map(reply).concat();
        let numbers = [2_u32, 77].map(reply).concat();
        let start = [reply("loaded"), reply(9_u64), reply(9_u64)].concat();
        [start, signal.data().to_vec(), texts, numbers, reply(changed_at_the_end)].concat()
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
        let unused = show_unit(&[reply("loaded"), reply(0_u64), reply("disabled")].concat()).await.unwrap();
        assert_eq!(unused, format!("LoadState=loaded\nUnitFileState=disabled\n{NEVER_STARTED}"));
        assert_eq!(show_unit(&reply("not-found")).await.unwrap(), "LoadState=not-found\n");
    }

    #[tokio::test]
    async fn a_change_of_state_an_error_or_an_early_end_gives_no_answer() {
        assert_eq!(show_unit(&answers(10)).await, None);
        let whole = answers(9);
        let error = Message::error(&call().header(), "org.example.Failed").build(&()).unwrap();
        assert_eq!(show_unit(&[error.data().to_vec(), whole.clone()].concat()).await, None);
        for end in 0..whole.len() {
            assert_eq!(show_unit(&whole[..end]).await, None);
        }
    }
}
