/*
 * A disk that fails when told to, for LD_PRELOAD: as soon as the file FAULTY_DISK_TRIGGER is
 * there, syncs of files below FAULTY_DISK_DIR whose names end in .seg fail with EIO, and
 * writes too unless the trigger says "sync". If it says "catalog write", "catalog range" or
 * "catalog sync", one call of that kind on the catalog fails instead, and the trigger goes. As
 * Linux tells a lost write to each who has the file open, sled's own fsync leaves it there.
 * "catalog full" is a write that fails with ENOSPC. Sees libc's functions, no raw system calls.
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

/* Whether a call on this file is to fail; errno is set then, and left alone otherwise. */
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
	/* It is being written. */
	if (!what[0])
		return 0;
	is_catalog = !strncmp(what, "catalog ", 8);
	is_full = !strcmp(what, "catalog full");
	if (is_full)
		strcpy(what, "catalog write");
	ending = is_catalog ? "/catalog/db" : ".seg";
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

/* A function that fails when it should, and is libc's otherwise. */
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
