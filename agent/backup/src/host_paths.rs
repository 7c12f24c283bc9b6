//! Keeps the pods of a restored cluster from starting on an empty directory.
//!
//! k3s's own storage class makes `local` volumes, whose pods wait for a missing directory. Other classes of local-path
//! make `hostPath` volumes of the type `DirectoryOrCreate`, so a new machine with an old name would create it empty.
//! The API cannot change that type, so the restore changes it to `Directory` in the snapshot.

use std::borrow::Cow;

use memchr::memmem::find;

const VOLUMES: &[u8] = b"/registry/persistentvolumes/";
/// Only volumes that local-path has provisioned are changed. A volume created by hand keeps its operator's choice.
const SIGNS_OF_PROVISIONER: [&[u8]; 2] = [b"pv.kubernetes.io/provisioned-by", b"local-path"];

/// The type in each encoding of the API server, and a replacement of the same length, so that the enclosing messages
/// stay valid. In protobuf, the padding is a field with the unused number 15, which decoders skip.
const REPLACEMENTS: [(&[u8; 19], &[u8; 19]); 2] = [
    (b"\x12\x11DirectoryOrCreate", b"\x12\x09Directory\x7a\x06      "),
    (b"\"DirectoryOrCreate\"", b"\"Directory\"        "),
];

/// `change` is etcd's record of a change to the object under `key`.
pub(super) fn require_directory<'a>(key: &[u8], change: &'a [u8]) -> Cow<'a, [u8]> {
    let mut result = Cow::Borrowed(change);
    if !key.starts_with(VOLUMES) || SIGNS_OF_PROVISIONER.iter().any(|sign| find(change, sign).is_none()) {
        return result;
    }

    for (old, new) in REPLACEMENTS {
        if let Some(start) = find(change, old) {
            result.to_mut()[start..start + new.len()].copy_from_slice(new);
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::protobuf::{Field, take_field};
    use serde_json::{Value, json};

    use super::*;

    const KEY: &[u8] = b"/registry/persistentvolumes/pvc-1";

    fn build_volume(annotations: &Value) -> Vec<u8> {
        let spec = json!({ "hostPath": { "path": "/data", "type": "DirectoryOrCreate" } });
        json!({ "metadata": { "annotations": annotations }, "spec": spec }).to_string().into_bytes()
    }

    #[test]
    fn only_a_volume_of_local_path_gets_another_type() {
        let provisioned =
            build_volume(&json!({ "pv.kubernetes.io/provisioned-by": "rancher.io/local-path" }));
        let read_type = |key: &[u8], object: &[u8]| {
            let object: Value = serde_json::from_slice(&require_directory(key, object)).unwrap();
            object["spec"]["hostPath"]["type"].clone()
        };

        assert_eq!(read_type(KEY, &provisioned), "Directory");
        assert_eq!(read_type(KEY, &build_volume(&json!({}))), "DirectoryOrCreate");
        assert_eq!(read_type(b"/registry/configmaps/default/notes", &provisioned), "DirectoryOrCreate");
    }

    #[test]
    fn a_volume_in_protobuf_keeps_its_length_and_stays_readable() {
        let change = b"\x0a\x1fpv.kubernetes.io/provisioned-by\x0a\x0alocal-path\x12\x11DirectoryOrCreate";
        let changed = require_directory(KEY, change);
        assert_eq!(changed.len(), change.len());

        let (mut rest, mut types) = (&changed[..], Vec::new());
        while !rest.is_empty() {
            if let (2, Field::Bytes(kind)) = take_field(&mut rest).unwrap() {
                types.push(kind);
            }
        }
        assert_eq!(types, [b"Directory"]);
    }
}
