/* A program for the virt board that uses and erases its knobs; see endings.rs. */
.option norvc
.macro take offset; lbu t0, 5 + \offset(s0); sb zero, 5 + \offset(s0); .endm
.macro call number; li a0, \number; slli zero, zero, 0x1f; ebreak; srai zero, zero, 7; .endm
.macro put
#if defined SEMIHOSTING
    sb t0, (a1); call 3
#else
    sb t0, (s1)
#endif
.endm
.macro print byte; li t0, \byte; put; .endm
.globl _start
_start:
    la s0, knobs; la a1, block; li s1, 0x10000000
    li t0, 1 << 13; csrs mstatus, t0
    take 4; addi t0, t0, 1; fcvt.s.w ft0, t0; fsqrt.s ft0, ft0; fmv.w.x ft0, zero
    take 2; mv s2, t0
    take 3; sb t0, 16(a1)
    take 5
    print 'P'; take 0; addi t0, t0, 'A'; put; print 'S'; print 'S'; print 10
    take 1; addi t0, t0, 5
#if defined SEMIHOSTING
    sd t0, 8(a1); li t0, 0x20026; sd t0, (a1); call 0x18
#elif defined DEVICE
    slli t0, t0, 16; li t1, 0x3333; or t0, t0, t1; li t1, 0x100000; sw t0, (t1)
#elif defined HTIF
    slli t0, t0, 1; addi t0, t0, 1; la t1, tohost; sd t0, (t1)
#endif
    li t0, 0
1:  wfi; j 1b
.data
block: .zero 24
knobs: .ascii "KNOBS"; .zero 6
#if defined HTIF
.balign 64; .globl tohost, fromhost
tohost: .dword 0
.balign 64
fromhost: .dword 0
#endif
