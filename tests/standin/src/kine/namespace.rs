//! Namespaces as Kubernetes stores them: protobuf after `k8s\0`. A client that looks for a cluster's identity
//! in its database reads this. The stand-in keeps its own JSON in a field that other readers ignore.

use serde_json::Value;

const MAGIC: &[u8] = b"k8s\0";
/// Field of `runtime.Unknown` with the stand-in's JSON.
const JSON: u32 = 100;

fn varint(out: &mut Vec<u8>, mut value: usize) {
    while value > 0x7f {
        out.push((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn field(out: &mut Vec<u8>, number: u32, content: &[u8]) {
    varint(out, (number as usize) << 3 | 2);
    varint(out, content.len());
    out.extend_from_slice(content);
}

/// The stored form of this JSON.
pub fn encode(json: &str) -> Vec<u8> {
    let object: Value = serde_json::from_str(json).unwrap_or_default();
    let text = |name: &str| object["metadata"][name].as_str().unwrap_or_default().as_bytes();
    let (mut metadata, mut namespace, mut kind, mut unknown) = (vec![], vec![], vec![], vec![]);
    field(&mut metadata, 1, text("name"));
    field(&mut metadata, 5, text("uid"));
    field(&mut namespace, 1, &metadata);
    field(&mut kind, 1, b"v1");
    field(&mut kind, 2, b"Namespace");
    field(&mut unknown, 1, &kind);
    field(&mut unknown, 2, &namespace);
    field(&mut unknown, JSON, json.as_bytes());
    [MAGIC, &unknown].concat()
}

/// The JSON of a stored namespace.
pub fn decode(stored: &[u8]) -> Option<String> {
    let mut rest = stored.strip_prefix(MAGIC)?;
    while !rest.is_empty() {
        let key = take_varint(&mut rest)?;
        if key & 7 != 2 {
            return None;
        }
        let length = take_varint(&mut rest)?;
        let content = rest.get(..length)?;
        rest = &rest[length..];
        if key >> 3 == JSON as usize {
            return String::from_utf8(content.to_vec()).ok();
        }
    }
    None
}

fn take_varint(rest: &mut &[u8]) -> Option<usize> {
    let mut value = 0;
    for shift in (0..63).step_by(7) {
        let (first, tail) = rest.split_first()?;
        *rest = tail;
        value |= usize::from(first & 0x7f) << shift;
        if first & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_uid_lies_where_kubernetes_has_it() {
        let json = r#"{"metadata":{"name":"kube-system","uid":"0a1b-2c"},"spec":{}}"#;
        let stored = encode(json);
        assert_eq!(decode(&stored).as_deref(), Some(json));
        // Unknown.typeMeta, then raw: Namespace.metadata: name, uid.
        let kind = b"\x0a\x0f\x0a\x02v1\x12\x09Namespace";
        let raw = b"\x12\x18\x0a\x16\x0a\x0bkube-system\x2a\x070a1b-2c";
        assert_eq!(&stored[..4 + kind.len() + raw.len()], [b"k8s\0", &kind[..], raw].concat());
        assert_eq!(decode(b"{}"), None);
    }
}
