//! Parsers for sizes, counts and durations.
