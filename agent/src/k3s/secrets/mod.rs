//! Encryption of Secrets.

pub mod encryption;
pub mod key_file;
pub mod key_repair;
