//! Protects the memory of this process, which contains keys.

/// Forbids core dumps of this process, even if the kernel gives them to a program, and tracing by other
/// users' processes. Programs that it starts, such as k3s, are not affected. Without root the process has no
/// secrets, and a dump is useful.
pub fn no_dumps() {
    if nix::unistd::geteuid().is_root() {
        let _ = nix::sys::prctl::set_dumpable(false);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    #[ignore = "needs root"]
    fn a_process_of_root_leaves_no_dump_and_reads_its_own_files() {
        super::no_dumps();
        assert!(!nix::sys::prctl::get_dumpable().unwrap());
        // `muster up` copies the program from there, and the lab reads the sockets.
        let own = std::path::Path::new("/proc/self");
        assert!(crate::edge::fs::read(&own.join("exe")).is_ok_and(|bytes| bytes.is_some()));
        assert!(std::fs::read_dir(own.join("fd")).is_ok());
    }
}
