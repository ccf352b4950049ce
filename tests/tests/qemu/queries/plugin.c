// A QEMU plugin that prints the index of each element of the guest's `history` that the guest writes. Its arguments are
// `history=ADDRESS`, `label=TEXT` and `crash=on`. Compile it with -DAPI_VERSION=N.

#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define HISTORY_BYTES 160
#define READS_AND_WRITES 3

void qemu_plugin_register_vcpu_tb_trans_cb(uint64_t id, void (*callback)(uint64_t, void *));
void qemu_plugin_register_atexit_cb(uint64_t id, void (*callback)(uint64_t, void *), void *data);
void qemu_plugin_register_vcpu_mem_cb(void *instruction, void (*callback)(unsigned, uint32_t, uint64_t, void *),
                                      int flags, int kinds, void *data);
size_t qemu_plugin_tb_n_insns(const void *block);
void *qemu_plugin_tb_get_insn(const void *block, size_t index);
bool qemu_plugin_mem_is_store(uint32_t access);
void qemu_plugin_outs(const char *text);

int qemu_plugin_version = API_VERSION;

static uint64_t history;
static bool crashes;

static void accessed(unsigned cpu, uint32_t access, uint64_t address, void *data) {
    if (address - history >= HISTORY_BYTES || !qemu_plugin_mem_is_store(access)) return;
    if (crashes) abort();
    char line[32];
    snprintf(line, sizeof line, "element %u\n", (unsigned)(address - history) / 4);
    qemu_plugin_outs(line);
}

static void translated(uint64_t id, void *block) {
    for (size_t index = 0; index < qemu_plugin_tb_n_insns(block); index++)
        qemu_plugin_register_vcpu_mem_cb(qemu_plugin_tb_get_insn(block, index), accessed, 0, READS_AND_WRITES, NULL);
}

static void exited(uint64_t id, void *data) {
    qemu_plugin_outs("end\n");
}

int qemu_plugin_install(uint64_t id, const void *info, int count, char **arguments) {
    for (int index = 0; index < count; index++) {
        const char *argument = arguments[index];
        if (!strncmp(argument, "history=", 8)) {
            history = strtoull(argument + 8, NULL, 16);
        } else if (!strncmp(argument, "label=", 6)) {
            fprintf(stderr, "start %s\n", argument + 6);
        } else if (!strcmp(argument, "crash=on")) {
            crashes = true;
        } else {
            fprintf(stderr, "unknown argument %s\n", argument);
            return 1;
        }
    }
    qemu_plugin_register_vcpu_tb_trans_cb(id, translated);
    qemu_plugin_register_atexit_cb(id, exited, NULL);
    return 0;
}
