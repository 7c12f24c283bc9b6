//! The UID of a Kubernetes object as it is stored: in protobuf, or in JSON.

use muster_sys::edge::protobuf::take_varint;

/// The prefix that Kubernetes puts before an object in protobuf.
const MAGIC: &[u8] = b"k8s\0";

/// The UID of this stored object. `None` if it has none, or if its format is unknown.
pub(super) fn uid(stored: &[u8]) -> Option<String> {
    let uid = match stored.strip_prefix(MAGIC) {
        // The envelope is Kubernetes's `runtime.Unknown`.
        Some(envelope) => {
            let object = field(envelope, 2)?;
            let metadata = field(object, 1)?;
            let uid = field(metadata, 5)?;
            std::str::from_utf8(uid).ok()?.to_owned()
        }
        None => {
            let object: serde_json::Value = serde_json::from_slice(stored).ok()?;
            object.get("metadata")?.get("uid")?.as_str()?.to_owned()
        }
    };
    (!uid.is_empty()).then_some(uid)
}

/// The bytes of the last field with this number: in protobuf, the last occurrence wins.
fn field(mut message: &[u8], number: u64) -> Option<&[u8]> {
    let mut found = None;
    while !message.is_empty() {
        let key = take_varint(&mut message)?;
        // The low three bits are the wire type: 0 a varint, 1 and 5 a fixed size, 2 bytes with a length prefix.
        let length = match key & 7 {
            0 => take_varint(&mut message).and(Some(0))?,
            1 => 8,
            2 => usize::try_from(take_varint(&mut message)?).ok()?,
            5 => 4,
            // Groups, which are obsolete, and invalid wire types.
            _ => return None,
        };
        let value = message.split_off(..length)?;
        if key == number << 3 | 2 {
            found = Some(value);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const UID: &str = "0f8fad5b-d9cb-469f-a165-70867728950e";

    fn with(number: u8, value: &[u8]) -> Vec<u8> {
        let mut out = vec![number << 3 | 2];
        let mut long = value.len();
        while long > 127 {
            out.push(u8::try_from(long & 127).unwrap() | 128);
            long >>= 7;
        }
        out.push(u8::try_from(long).unwrap());
        out.extend_from_slice(value);
        out
    }

    fn stored(uid: &str) -> Vec<u8> {
        let meta = [with(1, b"kube-system"), with(2, &[b'x'; 300]), with(5, uid.as_bytes()), vec![7 << 3, 5]]
            .concat();
        let namespace = [with(1, &meta), with(2, b""), with(3, b"")].concat();
        let kind = [with(1, b"v1"), with(2, b"Namespace")].concat();
        [MAGIC.to_vec(), with(1, &kind), with(2, &namespace), with(3, b""), with(4, b"")].concat()
    }

    #[test]
    fn both_forms_are_read() {
        assert_eq!(uid(&stored(UID)).as_deref(), Some(UID));
        let json = format!(r#"{{"kind":"Namespace","metadata":{{"name":"kube-system","uid":"{UID}"}}}}"#);
        assert_eq!(uid(json.as_bytes()).as_deref(), Some(UID));
    }

    #[test]
    fn what_has_no_uid_gives_none() {
        let encrypted = b"k8s:enc:aescbc:v1:key:...";
        for bytes in [&b""[..], b"k8s\0", b"{}", encrypted, &stored("")] {
            assert_eq!(uid(bytes), None);
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_to_an_end(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            uid(&bytes);
            uid(&[MAGIC, &bytes].concat());
        }

        #[test]
        fn a_cut_or_changed_object_is_read_to_an_end(cut in 0..600_usize, at in 0..400_usize, byte: u8) {
            let mut bytes = stored(UID);
            if let Some(there) = bytes.get_mut(at) {
                *there = byte;
            }
            bytes.truncate(cut);
            uid(&bytes);
        }
    }
}
