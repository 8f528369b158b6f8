/* Configures the sanitizers for scripts/checks/sanitize, and collects their reports in the file REPORTS, of REPORTS_SIZE bytes.
 *
 * The sanitized processes get no environment, may have no standard error, close their descriptors, change their root
 * directory and drop their privileges. A shared mapping survives all of that.
 */
#include <err.h>
#include <fcntl.h>
#include <stddef.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

static struct {
    size_t length;
    char text[REPORTS_SIZE - sizeof(size_t)];
} *reports;

__attribute__((constructor)) static void map_reports(void)
{
    int fd = syscall(SYS_openat, AT_FDCWD, REPORTS, O_RDWR); /* confine.c replaces open(). */
    reports = mmap(NULL, sizeof *reports, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (reports == MAP_FAILED)
        err(1, "cannot map %s", REPORTS);
    close(fd);
}

void __sanitizer_on_print(const char *text)
{
    for (; reports && *text; text++) {
        size_t index = __atomic_fetch_add(&reports->length, 1, __ATOMIC_RELAXED);
        if (index < sizeof reports->text)
            reports->text[index] = *text;
    }
}

/* The leak check needs /proc and ptrace, which these processes give up. */
const char *__asan_default_options(void)
{
    return "detect_leaks=0:verify_asan_link_order=0";
}
