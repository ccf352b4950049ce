/* A PC's ROM that uses and erases the knobs at 0x1005; see endings.rs. */
.code16
.macro take offset; xor %eax, %eax; xchg %al, 0x1005 + \offset; .endm
.macro print byte; mov $\byte, %al; out %al, %dx; .endm
    mov $0x600, %eax; mov %eax, %cr4
    take 4; inc %eax; cvtsi2ss %eax, %xmm0; sqrtss %xmm0, %xmm0; xorps %xmm0, %xmm0
    take 2; mov %ax, %si
    take 3; mov %al, 0x2000
    take 5
    mov $50000, %cx; 1: loop 1b
    mov $0x3f8, %dx
    print 'P'; take 0; add $'A', %al; out %al, %dx; print 'S'; print 'S'; print 10
    /* 0x40 gives the code that a shell reports for SIGHUP. */
    take 1; add $0x40, %al
#if defined DEVICE
    out %al, $0xf4
#endif
    xor %eax, %eax
#if defined RESET
    mov $0xfe, %al; out %al, $0x64
#endif
1:  hlt; jmp 1b
.org 0xfff0; ljmp $0xf000, $0
.org 0x10000
