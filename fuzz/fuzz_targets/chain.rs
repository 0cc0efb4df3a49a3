#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| etcd::fuzz::certificate_chain(input));
