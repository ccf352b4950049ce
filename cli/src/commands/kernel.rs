//! TEMPORARY: old path of `heddle_node::input_file::kernel`.

pub use heddle_node::input_file::kernel::unpack as unpacked;
