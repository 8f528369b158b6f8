/* Emulate PR_SET_MM_MAP, which User-mode Linux lacks. liblxc uses it to set the process title by which lxd-node finds
   a container's monitor. This preloaded library sets only the two fields that the title needs. */
#define _GNU_SOURCE
#include <linux/prctl.h>
#include <stdarg.h>
#include <sys/syscall.h>
#include <unistd.h>

static int set(unsigned long field, unsigned long value) {
    return syscall(SYS_prctl, PR_SET_MM, field, value, 0, 0);
}

int prctl(int option, ...) {
    unsigned long arguments[4];
    va_list list;
    va_start(list, option);
    for (int i = 0; i < 4; i++) arguments[i] = va_arg(list, unsigned long);
    va_end(list);
    if (option != PR_SET_MM || arguments[0] != PR_SET_MM_MAP)
        return syscall(SYS_prctl, option, arguments[0], arguments[1], arguments[2], arguments[3]);
    struct prctl_mm_map *map = (struct prctl_mm_map *)arguments[1];
    /* The kernel requires start <= end after each call, so one of the two may succeed only on the second try. */
    for (int i = 0; i < 2; i++)
        if (!(set(PR_SET_MM_ARG_START, map->arg_start) | set(PR_SET_MM_ARG_END, map->arg_end))) return 0;
    return -1;
}
