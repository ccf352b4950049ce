//! The entry point of the `heddle` binary.

use std::process::ExitCode;

/// The store allocates large, short-lived buffers. glibc's default allocator would return each buffer to the
/// kernel, and the resulting page faults would cost an eighth of the append throughput.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    #[cfg(target_env = "gnu")]
    if cfg!(target_feature = "crt-static") {
        use_builtin_name_services();
    }
    heddle_cli::main()
}

/// Makes glibc ignore `/etc/nsswitch.conf` when it looks up hosts and users.
///
/// That file often names modules, such as `myhostname` or `sss`. They are linked to the host's glibc, and crash
/// a static program that contains another version. The services `files` and `dns` are part of glibc 2.34 and later.
#[cfg(target_env = "gnu")]
fn use_builtin_name_services() {
    use std::ffi::{c_char, c_int};
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
    }
    for (database, services) in [(c"hosts", c"files dns"), (c"passwd", c"files")] {
        // SAFETY: Both strings are static and end with NUL, and no other thread exists that could look up a name.
        unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
    }
}
