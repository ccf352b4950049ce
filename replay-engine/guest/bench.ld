/* A flat image that is loaded at the start of RAM. As in ordinary programs, code and writable data
 * are in separate pages, because a store would otherwise invalidate the decoded code in its page.
 * The snapshot benchmark writes to the memory after the stack. */
ENTRY(_start)
SECTIONS {
    . = 0x80000000;
    .text : { *(.start) *(.text*) }
    .data : { *(.rodata*) *(.srodata*) *(.data*) *(.sdata*) }
    . = ALIGN(4096);
    .bss (NOLOAD) : { *(.sbss*) *(.bss*) *(COMMON) . = ALIGN(16); . += 0x4000; stack_top = .; }
    . = ALIGN(4096);
    touched = .;
}
