//! What the fuzz targets of several crates share.

pub mod checks;
