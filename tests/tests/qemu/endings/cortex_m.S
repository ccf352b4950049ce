/* Firmware that uses and erases the knobs at 0x20000005, and writes its text to a file; see endings.rs. */
.syntax unified
.thumb
.macro take offset; ldrb r2, [r4, 5 + \offset]; strb r5, [r4, 5 + \offset]; .endm
.macro call number; movs r0, \number; bkpt 0xab; .endm
    .word 0x20001000, start + 1, 0, 0
start:
    ldr r4, =0x20000000; movs r5, 0
    take 2; mov r8, r2
    take 3; strb r2, [r4, 64]
    take 5
    adr r1, open; call 1
    take 0; ldr r3, =0x53534150; add r3, r3, r2, lsl 8; str r3, [r4, 16]; movs r3, 10; str r3, [r4, 20]
    add r1, r4, 32; add r2, r4, 16; movs r3, 5; stm r1, {r0, r2, r3}; call 5
    str r5, [r4, 16]
#if defined SEMIHOSTING
    take 1; adds r2, 5; ldr r0, =0x20026; stm r1, {r0, r2}; call 0x20
#endif
    udf 0
.balign 4
open: .word name, 4, 6
name: .asciz "result"
