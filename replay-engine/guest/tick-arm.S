@ The self-test guest for QEMU's arm virt machine. It is a port of tick.S.
    .set UART, 0x09000000
    .set RTC, 0x09010000
    .set GICD, 0x08000000
    .set GICC, 0x08010000
    .set ROUNDS, 16
    .set PERIOD, 312500         @ 5 ms at 62.5 MHz
    .set SYSTEM_OFF, 0x84000008

    .syntax unified
    .arch armv7-a
    .arch_extension virt
    .text
    .globl _start
_start:
    @ Route the virtual timer's interrupt to the CPU. It stays masked, so it only ends WFI.
    ldr  r0, =GICD
    mov  r1, #1
    str  r1, [r0]
    mov  r2, #1 << 27
    str  r2, [r0, #0x100]
    ldr  r0, =GICC
    mov  r2, #0xff
    str  r2, [r0, #4]
    str  r1, [r0]
    ldr  r9, =UART
    adr  r0, up
    bl   print
    mov  r10, #ROUNDS
    mov  r11, #0                @ the checksum
round:
    @ Set the timer to fire in 5 ms, and sleep until it does.
    ldr  r0, =PERIOD
    mcr  p15, 0, r0, c14, c3, 0
    mov  r0, #1
    mcr  p15, 0, r0, c14, c3, 1
    wfi
    mov  r0, #0
    mcr  p15, 0, r0, c14, c3, 1
    @ Read the RTC, which reads the host's clock.
    ldr  r0, =RTC
    ldr  r1, [r0]
    add  r11, r11, r1, lsr #30
    @ Do some computation: one pass over 256 KiB of memory.
    ldr  r0, =work
    ldr  r1, =65536
    ldr  r2, =1664525
    ldr  r3, =1013904223
1:  mla  r11, r2, r11, r3
    ldr  r4, [r0]
    add  r11, r11, r4
    str  r11, [r0], #4
    subs r1, r1, #1
    bne  1b
    @ Add any console input to the checksum.
    ldr  r0, [r9, #0x18]
    tst  r0, #0x10
    bne  2f
    ldr  r0, [r9]
    and  r0, r0, #0xff
    add  r11, r11, r0
2:  mov  r0, #'.'
    bl   put
    subs r10, r10, #1
    bne  round
    mov  r10, #8
3:  lsr  r0, r11, #28
    lsl  r11, r11, #4
    cmp  r0, #9
    add  r0, r0, #'0'
    addhi r0, r0, #39
    bl   put
    subs r10, r10, #1
    bne  3b
    adr  r0, done
    bl   print
    ldr  r0, =SYSTEM_OFF
    hvc  #0
5:  wfi
    b    5b

print:
    mov  r7, lr
    mov  r8, r0
1:  ldrb r0, [r8], #1
    cmp  r0, #0
    bxeq r7
    bl   put
    b    1b

put:
    ldr  r1, [r9, #0x18]
    tst  r1, #0x20
    bne  put
    str  r0, [r9]
    bx   lr

up:   .asciz "tick: up "
done: .asciz " tick: done\r\n"
    .balign 4
    .ltorg

    .bss
    .balign 4096
work: .skip 262144
