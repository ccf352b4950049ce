/* Gives the tracer the address in QEMU's translated code that has called it, which Rust cannot read. */

void heddle_step(void *site, void *caller);

__attribute__((visibility("hidden"))) void heddle_step_with_caller(unsigned cpu, void *site) {
    (void)cpu;
    heddle_step(site, __builtin_return_address(0));
}
