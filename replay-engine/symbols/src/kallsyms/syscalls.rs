//! Finds the parameters of the system calls, which a kernel with `CONFIG_FTRACE_SYSCALLS` describes in its data.
//!
//! ```text
//! name     pointer to a string such as "sys_openat"
//! number   i32
//! count    the number of parameters, in the lowest 7 bits of 4 bytes
//! types    pointer to an array of strings such as "const char *"
//! names    pointer to an array of strings
//! ```

use super::image::Image;
use super::{c_string, u64_at};
use std::collections::BTreeMap;

const SYSCALLS_MAX: usize = 2048;

/// Returns the type and the name of each parameter, by system call.
pub(super) fn find(image: &Image) -> BTreeMap<String, Vec<[String; 2]>> {
    let string = |address: u64| str::from_utf8(c_string(image.ram.get(image.offset(address)..)?)?).ok();
    let read = |words: &[[u8; 8]]| {
        let [name, numbers, types, names] = words.first_chunk()?.map(u64::from_le_bytes);
        let count = numbers >> 32 & 0x7f;
        let is_plausible = name >> 56 == 0xff && (-1..SYSCALLS_MAX as i32).contains(&(numbers as i32));
        if !is_plausible || count > 6 || (count == 0 && types | names != 0) {
            return None;
        }
        let name = string(name)?.strip_prefix("sys_")?;
        let item =
            |array: u64, index: u64| string(u64_at(image.ram, image.offset(array.wrapping_add(8 * index)))?);
        let parameters =
            (0..count).map(|index| Some([item(types, index)?, item(names, index)?].map(String::from)));
        Some((name.into(), parameters.collect::<Option<_>>()?))
    };
    image.data.as_chunks().0.windows(4).filter_map(read).take(SYSCALLS_MAX).collect()
}
