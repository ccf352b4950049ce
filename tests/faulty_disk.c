/*
 * An LD_PRELOAD library that injects I/O errors into files under the directory FAULTY_DISK_DIR.
 * It is active while the file FAULTY_DISK_TRIGGER exists. That file's contents select the fault:
 * - "catalog write", "catalog range", "catalog sync": one such call on the catalog fails with
 *   EIO, and the trigger is deleted. A failed fsync, which sled itself calls, keeps the trigger,
 *   because Linux reports a lost write to every open descriptor of the file.
 * - "catalog full": like "catalog write", but with ENOSPC.
 * - "sync": syncs of .seg files fail with EIO. With any other text, their writes fail too.
 * The library intercepts libc functions, not raw system calls.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/uio.h>
#include <unistd.h>

/* Returns whether this call must fail. Sets errno if so, and preserves errno otherwise. */
static int fails(int fd, const char *kind, const char *name)
{
	const char *dir = getenv("FAULTY_DISK_DIR"), *trigger = getenv("FAULTY_DISK_TRIGGER");
	const char *ending;
	size_t suffix;
	char link[64], path[PATH_MAX], what[16] = "";
	int saved = errno, file, is_catalog, is_full;
	ssize_t length;

	if (!dir || !trigger)
		return 0;
	file = open(trigger, O_RDONLY | O_CLOEXEC);
	if (file < 0) {
		errno = saved;
		return 0;
	}
	if (read(file, what, sizeof what - 1) < 0)
		what[0] = 0;
	close(file);
	errno = saved;
	/* An empty trigger file is still being written. */
	if (!what[0])
		return 0;
	is_catalog = !strncmp(what, "catalog ", 8);
	is_full = !strcmp(what, "catalog full");
	if (is_full)
		strcpy(what, "catalog write");
	ending = is_catalog ? "/db" : ".seg";
	suffix = strlen(ending);
	snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
	length = readlink(link, path, sizeof path);
	errno = saved;
	if (length < (ssize_t)suffix || memcmp(path + length - suffix, ending, suffix))
		return 0;
	if ((size_t)length <= strlen(dir) || memcmp(path, dir, strlen(dir)) || path[strlen(dir)] != '/')
		return 0;
	if (is_catalog ? strcmp(what + 8, kind) : !strcmp(kind, "write") && !strncmp(what, "sync", 4))
		return 0;
	if (is_catalog && strcmp(name, "fsync"))
		unlink(trigger);
	errno = is_full ? ENOSPC : EIO;
	return 1;
}

/* Defines a wrapper that either injects the fault or calls the libc function. */
#define FAULTY(type, name, kind, parameters, arguments)              \
	type name parameters                                         \
	{                                                            \
		static type(*real) parameters;                       \
		if (!real)                                           \
			*(void **)&real = dlsym(RTLD_NEXT, #name);   \
		return fails(fd, kind, #name) ? -1 : real arguments; \
	}

FAULTY(int, fsync, "sync", (int fd), (fd))
FAULTY(int, fdatasync, "sync", (int fd), (fd))
FAULTY(int, sync_file_range, "range", (int fd, off64_t at, off64_t n, unsigned int how), (fd, at, n, how))
FAULTY(ssize_t, write, "write", (int fd, const void *from, size_t n), (fd, from, n))
FAULTY(ssize_t, writev, "write", (int fd, const struct iovec *parts, int n), (fd, parts, n))
FAULTY(ssize_t, pwrite, "write", (int fd, const void *from, size_t n, off_t at), (fd, from, n, at))
FAULTY(ssize_t, pwrite64, "write", (int fd, const void *from, size_t n, off64_t at), (fd, from, n, at))
FAULTY(ssize_t, pwritev, "write", (int fd, const struct iovec *parts, int n, off_t at), (fd, parts, n, at))
FAULTY(ssize_t, pwritev64, "write", (int fd, const struct iovec *parts, int n, off64_t at), (fd, parts, n, at))
FAULTY(ssize_t, pwritev2, "write", (int fd, const struct iovec *parts, int n, off_t at, int how),
       (fd, parts, n, at, how))
FAULTY(ssize_t, pwritev64v2, "write", (int fd, const struct iovec *parts, int n, off64_t at, int how),
       (fd, parts, n, at, how))
