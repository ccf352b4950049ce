// Any 32-bit Arm board with semihosting. The program has no timer and no handlers.

__asm__(
    ".syntax unified; .thumb; .section .start,\"ax\"; .globl _start\n"
    ".word stack_top, _start\n"
    ".thumb_func\n"
    "_start: ldr r0, =stack_top; mov sp, r0; bl run\n"
    ".ltorg; .bss; .balign 8; .space 1024; stack_top: .text");

static void finish(void) {
#if __ARM_ARCH_PROFILE == 'M'
    __asm__ volatile("movs r0, #0x18; ldr r1, =0x20026; bkpt 0xab");
#else
    __asm__ volatile("movs r0, #0x18; ldr r1, =0x20026; svc 0xab");
#endif
}
