// Writes or reads a file with each variant of the stream functions. The compiler's options select further variants.
//
// usage: variants write|read|fputs|fgets FILE

#define _GNU_SOURCE
#include <stdio.h>
#include <string.h>

// Programs that were built with glibc 2.27 or earlier call these for `getc` and `putc`.
int _IO_getc(FILE *);
int _IO_putc(int, FILE *);

// The compiler cannot check this length itself.
static volatile size_t two = 2;

static void write_all(FILE *file) {
    fseeko(file, 12, SEEK_SET);
    putc('a', file);
    fputc('b', file);
    _IO_putc('c', file);
    putc_unlocked('d', file);
    fputc_unlocked('e', file);
    fwrite("fg", 1, two, file);
    fwrite_unlocked("hi", 1, two, file);
    printf("%ld", (long)ftello(file));
}

static void read_all(FILE *file) {
    char data[4];
    fseeko(file, 12, SEEK_SET);
    putchar(getc(file));
    putchar(fgetc(file));
    putchar(_IO_getc(file));
    putchar(getc_unlocked(file));
    putchar(fgetc_unlocked(file));
    size_t bytes = fread(data, 1, two, file);
    bytes += fread_unlocked(data + 2, 1, two, file);
    printf("%.*s %ld %d", (int)bytes, data, (long)ftello(file), feof_unlocked(file));
    getc_unlocked(file);
    printf("%d%d", feof_unlocked(file), ferror_unlocked(file));
    fseek(file, 0, SEEK_SET);
    printf("%d", feof(file));
}

int main(int argc, char **argv) {
    if (argc != 3) return 2;
    FILE *file = fopen(argv[2], !strcmp(argv[1], "write") || !strcmp(argv[1], "fputs") ? "wb" : "rb");
    char line[8];
    if (!file) return 2;
    if (!strcmp(argv[1], "write")) write_all(file);
    if (!strcmp(argv[1], "read")) read_all(file);
    if (!strcmp(argv[1], "fputs")) fputs(argv[1], file);
    if (!strcmp(argv[1], "fgets") && fgets(line, sizeof line, file)) puts(line);
    return fclose(file);
}
