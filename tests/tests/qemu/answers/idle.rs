//! Tests a guest that sleeps without a timer.

use super::{Guest, RISCV32};
use heddle_tests::run;

/// Twice prints a prompt, sleeps until the UART interrupts, and echoes the byte.
const ECHO: &str = r#"
void on_tick(void) {}
void on_fault(void) {}
void run(void) {
    volatile unsigned char *uart = (void *)0x10000000;
    REGISTER(0xc000028) = 1;
    REGISTER(0xc002000) = 1 << 10;
    uart[1] = 1;
    __asm__ volatile("csrs mie, %0" : : "r"(0x800));
    for (int count = 0; count < 2; count++) {
        uart[0] = '>';
        while (!(uart[5] & 1)) __asm__ volatile("wfi");
        unsigned source = REGISTER(0xc200004);
        uart[0] = uart[0];
        REGISTER(0xc200004) = source;
    }
    finish();
}
"#;

#[test]
fn input_wakes_a_guest_without_timers() {
    let Some(guest) = Guest::new(RISCV32) else { return };
    guest.write("main.c", ECHO);
    guest.build("main.c -o guest.elf");
    let line = format!(
        "record qemu --verify --timeout 20s --prompt > -- {} -nographic -nic none -icount shift=5",
        RISCV32.qemu
    );
    let mut command = guest.embedded.command();
    let recorded = run(command.current_dir(&guest.dir).args(line.split(' ')), b"ab").expect(0);
    assert_eq!(recorded.out, ">a>b");
}
