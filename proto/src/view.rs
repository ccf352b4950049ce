//! Typed views of the objects in a cluster. Tables, JSON and JUnit reports are all made from these.
