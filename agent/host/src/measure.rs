//! Measures a machine's disk latency, memory and processors, and rates from them how fit it is to run etcd.

use std::io::Write;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

use muster_core::types::Known;
use muster_sys::edge::{clock, fs};
use serde::{Deserialize, Serialize};

use crate::facts::kernel::{parse_cpu_list, parse_memory_kib};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineMeasurements {
    /// 99th percentile of one `fdatasync` after a 4 KiB append, in microseconds. Of 30 writes this is the
    /// slowest.
    pub fdatasync_p99_micros: u64,
    pub fdatasync_median_micros: u64,
    /// How many writes were timed. It is below `WRITE_COUNT` if the time limit ran out.
    pub writes: u32,
    pub memory_mib: u64,
    pub cores: u32,
}

/// How many writes are timed. Each imitates one small transaction in etcd's write-ahead log.
const WRITE_COUNT: usize = 30;
const WRITE_BYTES: usize = 4096;
/// No write is begun after this time: a disk that needs longer gets the lowest [`class`] anyway.
const TIME_LIMIT: Duration = Duration::from_secs(3);

/// Measures in a directory, or in its nearest existing parent. Blocks during the writes, for at most about 3
/// s plus the last write. The file has no name, or loses it at once, so nothing is ever left behind.
pub fn measure(dir: &Path) -> Known<MachineMeasurements> {
    let Some(directory) = dir.ancestors().find(|directory| !fs::known_there(directory).is_absent()) else {
        return Known::unknown(dir.display().to_string(), "no directory above it exists");
    };
    let mut micros = match time_synced_writes(directory) {
        Ok(micros) => micros,
        Err(error) => {
            return Known::unknown(
                format!("the write latency in {}", directory.display()),
                error.to_string(),
            );
        }
    };
    micros.sort_unstable();
    let read = |path| fs::known_text(Path::new(path)).assume_absent("the measurement is then unknown");
    let memory = read("/proc/meminfo").and_then(|text| parse_memory_kib(&text));
    let Some(memory_kib) = memory else { return Known::unknown("/proc/meminfo", "it has no MemTotal") };
    let cores = read("/sys/devices/system/cpu/online").and_then(|text| parse_cpu_list(&text));
    let Some(cores) = cores else {
        return Known::unknown("/sys/devices/system/cpu/online", "it is not a list of processors");
    };
    Known::Yes(MachineMeasurements {
        fdatasync_p99_micros: percentile(&micros, 99),
        fdatasync_median_micros: percentile(&micros, 50),
        writes: u32::try_from(micros.len()).unwrap_or(u32::MAX),
        memory_mib: memory_kib / 1024,
        cores,
    })
}

fn time_synced_writes(directory: &Path) -> std::io::Result<Vec<u64>> {
    let mut file = tempfile::tempfile_in(directory)?;
    let block = [0x5a_u8; WRITE_BYTES];
    // The first write includes the cost of creating the file, which etcd pays only when it creates its log.
    file.write_all(&block)?;
    file.sync_all()?;
    let begin = clock::now();
    let mut micros = Vec::with_capacity(WRITE_COUNT);
    while micros.len() < WRITE_COUNT {
        let before = clock::now();
        if before - begin > TIME_LIMIT && !micros.is_empty() {
            break;
        }
        file.write_all(&block)?;
        nix::unistd::fdatasync(file.as_fd())?;
        let took = clock::now() - before;
        micros.push(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
    }
    Ok(micros)
}

/// The nearest-rank percentile of sorted numbers, or 0 if there are none.
fn percentile(sorted: &[u64], percent: usize) -> u64 {
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied().unwrap_or(0)
}

/// A machine's fitness as a server, from 0 to 3 (best): the lowest of its classes for disk, memory and cores. The
/// classes are coarse, so that measurement noise does not decide which machines become servers.
///
/// | class | fdatasync P99 | memory | cores |
/// |---|---|---|---|
/// | 3 | under 10 ms (etcd's guidance for its log) | 1,800 MiB or more (k3s's minimum of 2 GiB) | 2 or more |
/// | 2 | under 30 ms | 900 MiB or more | 1 |
/// | 1 | under 100 ms (etcd's heartbeat interval) | 450 MiB or more | |
/// | 0 | slower: heartbeats are missed | less | |
pub fn class(measured: &MachineMeasurements) -> u8 {
    let disk = match measured.fdatasync_p99_micros {
        ..=9_999 => 3,
        10_000..=29_999 => 2,
        30_000..=99_999 => 1,
        _ => 0,
    };
    let memory = match measured.memory_mib {
        1_800.. => 3,
        900..=1_799 => 2,
        450..=899 => 1,
        _ => 0,
    };
    let cores = if measured.cores >= 2 { 3 } else { 2 };
    disk.min(memory).min(cores)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_part_makes_the_class() {
        let good = MachineMeasurements::GOOD;
        for (measured, wanted) in [
            (good, 3),
            (MachineMeasurements { fdatasync_p99_micros: 10_000, ..good }, 2),
            (MachineMeasurements { fdatasync_p99_micros: 40_000, ..good }, 1),
            (MachineMeasurements { fdatasync_p99_micros: 100_000, ..good }, 0),
            (MachineMeasurements { cores: 1, ..good }, 2),
            (MachineMeasurements { memory_mib: 1_000, ..good }, 2),
            (MachineMeasurements { memory_mib: 300, ..good }, 0),
        ] {
            assert_eq!(class(&measured), wanted, "{measured:?}");
        }
    }

    #[test]
    fn a_measurement_leaves_nothing_behind_and_takes_the_nearest_directory() {
        let directory = tempfile::tempdir().unwrap();
        let measured = measure(&directory.path().join("not/yet/there"));
        let measured = measured.yes().unwrap();
        assert!(measured.writes >= 1 && measured.fdatasync_median_micros <= measured.fdatasync_p99_micros);
        assert!(measured.memory_mib > 0 && measured.cores > 0);
        assert_eq!(fs::known_names(directory.path()), Known::Yes(vec![]));
    }

    #[test]
    fn percentiles_are_nearest_rank() {
        let sorted: Vec<u64> = (1..=30).collect();
        assert_eq!((percentile(&sorted, 99), percentile(&sorted, 50), percentile(&[], 99)), (30, 15, 0));
    }
}
