# A PC BIOS that sleeps, and gets 6,000 timer interrupts per second if the CPU has no APIC.

    .code16
    .macro put port, values:vararg
    .irp value, \values
    mov $\value, %al
    out %al, $\port
    .endr
    .endm

start:
    mov $0x7000, %sp
    movl $0xf0000000 + tick - start, 8 * 4
    put 0x20, 0x13          # One PIC,
    put 0x21, 8, 3, 0xfe    # with vector 8, automatic EOI and only IRQ 0.
    put 0x43, 0x34          # A periodic timer,
    put 0x40, 200, 0        # with the divisor 200.
    sti
1:  hlt
    jmp 1b
tick:
    iret

    .org 0xfff0
    ljmp $0xf000, $0
    .org 0x10000
