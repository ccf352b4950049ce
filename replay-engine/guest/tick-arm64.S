# The self-test guest for QEMU's aarch64 virt machine. It is a port of tick.S.
    .set UART, 0x09000000
    .set RTC, 0x09010000
    .set GICD, 0x08000000
    .set GICC, 0x08010000
    .set ROUNDS, 16
    .set PERIOD, 312500         // 5 ms at 62.5 MHz
    .set SYSTEM_OFF, 0x84000008

    .text
    .globl _start
_start:
    // Route the virtual timer's interrupt to the CPU. It stays masked, so it only ends WFI.
    ldr  x0, =GICD
    mov  w1, #1
    str  w1, [x0]
    mov  w2, #1 << 27
    str  w2, [x0, #0x100]
    ldr  x0, =GICC
    mov  w2, #0xff
    str  w2, [x0, #4]
    str  w1, [x0]
    ldr  x19, =UART
    adr  x0, up
    bl   print
    mov  w20, #ROUNDS
    mov  w21, #0                // the checksum
round:
    // Set the timer to fire in 5 ms, and sleep until it does.
    ldr  x0, =PERIOD
    msr  cntv_tval_el0, x0
    mov  x0, #1
    msr  cntv_ctl_el0, x0
    wfi
    msr  cntv_ctl_el0, xzr
    // Read the RTC, which reads the host's clock.
    ldr  x0, =RTC
    ldr  w1, [x0]
    add  w21, w21, w1, lsr #30
    // Do some computation: one pass over 256 KiB of memory.
    ldr  x0, =work
    ldr  w1, =65536
    ldr  w2, =1664525
    ldr  w3, =1013904223
1:  madd w21, w21, w2, w3
    ldr  w4, [x0]
    add  w21, w21, w4
    str  w21, [x0], #4
    subs w1, w1, #1
    b.ne 1b
    // Add any console input to the checksum.
    ldr  w0, [x19, #0x18]
    tbnz w0, #4, 2f
    ldr  w0, [x19]
    add  w21, w21, w0, uxtb
2:  mov  w0, #'.'
    bl   put
    subs w20, w20, #1
    b.ne round
    mov  w20, #8
3:  lsr  w0, w21, #28
    lsl  w21, w21, #4
    cmp  w0, #9
    add  w0, w0, #'0'
    b.ls 4f
    add  w0, w0, #39
4:  bl   put
    subs w20, w20, #1
    b.ne 3b
    adr  x0, done
    bl   print
    ldr  w0, =SYSTEM_OFF
    hvc  #0
5:  wfi
    b    5b

print:
    mov  x22, x30
    mov  x23, x0
1:  ldrb w0, [x23], #1
    cbz  w0, 2f
    bl   put
    b    1b
2:  ret  x22

put:
    ldr  w1, [x19, #0x18]
    tbnz w1, #5, put
    str  w0, [x19]
    ret

up:   .asciz "tick: up "
done: .asciz " tick: done\r\n"
    .balign 8
    .ltorg

    .bss
    .balign 4096
work: .skip 262144
