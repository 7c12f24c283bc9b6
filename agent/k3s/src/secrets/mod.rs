//! Encryption of Secrets: its state, the key file, and the repair of differing keys.

pub mod encryption;
pub mod key_file;
pub mod key_repair;
