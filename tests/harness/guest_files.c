/* Creates, describes and writes a service's data directory inside a guest. See guest_files.py.
 *
 * Busybox has no commands for ACLs, extended attributes or holes, and one process is much faster under emulation.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/xattr.h>
#include <unistd.h>

#define MUST(call) ({ long result = (call); if (result < 0) err(1, "%s", #call); result; })
#define ACL "system.posix_acl_access"
#define DEFAULT_ACL "system.posix_acl_default"
enum { USER = 70, GROUP = 71, MIB = 1 << 20 };
static uint64_t block[MIB / 8];

static void put(const char *path, const char *text, uid_t user, gid_t group, mode_t mode) {
    int file = MUST(open(path, O_WRONLY | O_CREAT | O_TRUNC, 0600));
    MUST(write(file, text, strlen(text)));
    MUST(fchown(file, user, group));
    MUST(fchmod(file, mode));
    close(file);
}

static void make_directory(const char *path, mode_t mode) {
    MUST(mkdir(path, 0700));
    MUST(chown(path, USER, GROUP));
    MUST(chmod(path, mode));
}

/* Lets the user `id` and the group `id + 1` read. */
static void set_acl(const char *path, const char *name, uint32_t id) {
    struct { uint32_t version; struct { uint16_t tag, permissions; uint32_t id; } entries[6]; } acl = {
        2, {{1, 7, -1}, {2, 5, id}, {4, 0, -1}, {8, 4, id + 1}, {16, 5, -1}, {32, 0, -1}}};
    MUST(setxattr(path, name, &acl, sizeof acl, 0));
}

static void write_at(const char *path, off_t offset) {
    int file = MUST(open(path, O_WRONLY, 0));
    MUST(pwrite(file, "data", 4, offset));
    close(file);
}

static void fill(void) {
    uint32_t net_raw[5] = {0x02000001, 1 << 13};
    make_directory("private", 0700);
    make_directory("shared", 01777);
    make_directory("shared/without-acl", 0755);
    make_directory("cleared", 0755);
    put("private/table", "first", USER, GROUP, 0600);
    put("shared/without-acl/file", "plain", USER, GROUP, 0640);
    put("deleted", "deleted", USER, GROUP, 0644);
    put("setuid", "setuid", 0, 0, 04755);
    put("setgid", "setgid", 7, 8, 02755);
    put("capable", "capable", USER, 0, 0755);
    put("unreadable", "unreadable", 65533, 65532, 0);
    put("annotated", "annotated", 1000, 1001, 0640);
    put("backup.yaml", "a name that backups use", 0, 0, 0644);
    put("\xff\n *name\\", "", USER, GROUP, 0644);
    put("split", "split", USER, GROUP, 0644);
    put("sparse", "", USER, GROUP, 0600);
    MUST(truncate("sparse", 6 * MIB));
    write_at("sparse", MIB);
    MUST(link("private/table", "shared/table"));
    MUST(link("split", "split-link"));
    MUST(symlink("backup/volume/missing", "relative"));
    MUST(symlink("/etc/passwd", "absolute"));
    MUST(lchown("absolute", USER, 5));
    MUST(mkfifo("fifo", 0640));
    MUST(setxattr("capable", "security.capability", net_raw, sizeof net_raw, 0));
    MUST(setxattr("private/table", "user.empty", "", 0, 0));
    MUST(chown(".", USER, GROUP));
    MUST(chmod(".", 02700));
    /* Last, so that the files above do not inherit the default ACLs. They must not do so in a copy either. */
    const char *annotated[] = {"annotated", "shared", "cleared", "."};
    for (int i = 0; i < 4; i++) {
        MUST(setxattr(annotated[i], "user.note", "\0\xff=\n", 4, 0));
        set_acl(annotated[i], ACL, 1);
        if (i)
            set_acl(annotated[i], DEFAULT_ACL, 1234);
    }
}

static void change(void) {
    put("private/table", "other", USER, GROUP, 0600);
    put("added", "added", USER, GROUP, 0640);
    MUST(link("added", "private/added"));
    MUST(unlink("deleted"));
    MUST(unlink("split-link"));
    put("split-link", "split", USER, GROUP, 0644);
    write_at("sparse", 3 * MIB);
    MUST(chown("unreadable", 9, 10));
    MUST(removexattr("cleared", ACL));
    MUST(removexattr("cleared", DEFAULT_ACL));
    MUST(removexattr("cleared", "user.note"));
    set_acl("annotated", ACL, 2000);
    MUST(setxattr(".", "user.added", "added", 5, 0));
    MUST(chown(".", USER, GROUP + 1));
}

/* Starts a line of output: the percent-encoded path, a property, and after a tab its value. */
static void property(const char *path, const char *name) {
    putchar('\n');
    for (const unsigned char *c = (const unsigned char *)path; *c; c++)
        printf(*c > ' ' && *c < 127 ? "%c" : "%%%02x", *c);
    printf(" %s\t", name);
}

static void describe_contents(const char *path, off_t size) {
    int file = MUST(open(path, O_RDONLY));
    uint64_t hash = 0;
    for (long length; (length = MUST(read(file, block, MIB)));) {
        memset((char *)block + length, 0, -length & 7);
        for (long i = 0; i * 8 < length; i++)
            hash = (hash ^ hash >> 29) * 0x100000001b3 + block[i] + 1;
    }
    property(path, "contents");
    printf("%jd bytes, hash %jx", (intmax_t)size, (uintmax_t)hash);
    /* File systems differ in their block sizes, so only the middle of each MiB is examined. */
    property(path, "holes");
    for (off_t offset = MIB / 2; offset < size; offset += MIB)
        putchar(lseek(file, offset, SEEK_HOLE) == offset ? '_' : '#');
    close(file);
}

static void describe(const char *path) {
    struct stat status;
    char names[4096], value[4096];
    MUST(lstat(path, &status));
    property(path, "owner");
    printf("%d:%d", status.st_uid, status.st_gid);
    property(path, "mode");
    printf("%o", status.st_mode);
    property(path, "inode");
    printf("%ju", (uintmax_t)status.st_ino);
    property(path, "mtime");
    printf("%jd", (intmax_t)status.st_mtime);
    char *end = names + MUST(llistxattr(path, names, sizeof names));
    for (char *name = names; name < end; name += strlen(name) + 1) {
        property(path, name);
        for (long i = 0, length = MUST(lgetxattr(path, name, value, sizeof value)); i < length; i++)
            printf("%02hhx", value[i]);
    }
    if (S_ISREG(status.st_mode))
        describe_contents(path, status.st_size);
    if (S_ISLNK(status.st_mode)) {
        property(path, "target");
        fwrite(value, 1, MUST(readlink(path, value, sizeof value)), stdout);
    }
    if (!S_ISDIR(status.st_mode))
        return;
    struct dirent **entries;
    for (long i = 0, count = MUST(scandir(path, &entries, NULL, alphasort)); i < count; i++)
        if (strcmp(entries[i]->d_name, ".") && strcmp(entries[i]->d_name, "..")) {
            snprintf(value, sizeof value, "%s/%s", path, entries[i]->d_name);
            describe(value);
        }
}

/* Writes as the service's user, and prints how many of `most` further MiB fit. */
static void use(int most) {
    MUST(setgroups(0, NULL));
    MUST(setgid(GROUP));
    MUST(setuid(USER));
    write_at("private/table", 5);
    put("private/new", "new", USER, GROUP, 0600);
    MUST(rename("private/new", "new"));
    uint64_t noise = 1; /* ZFS compresses. */
    for (int i = 0; i < MIB / 8; i++)
        block[i] = noise = (noise ^ noise >> 31) * 6364136223846793005 + 1;
    int file = MUST(open("filler", O_WRONLY | O_CREAT, 0600));
    MUST(unlink("filler")); /* Now, because btrfs cannot delete a file at its quota. */
    long written = 0;
    for (long length = 0; written < (long)most * MIB; written += length)
        if ((length = write(file, block, MIB)) < 0) {
            if (errno != ENOSPC && errno != EDQUOT)
                err(1, "write");
            break;
        }
    printf("%ld", written / MIB);
}

int main(int argc, char **argv) {
    if (argc < 3)
        errx(2, "usage: fill|change|describe DIRECTORY, or use DIRECTORY MIB");
    if (!strcmp(argv[1], "fill"))
        mkdir(argv[2], 0755);
    MUST(chdir(argv[2]));
    if (!strcmp(argv[1], "fill"))
        fill();
    if (!strcmp(argv[1], "change"))
        change();
    if (!strcmp(argv[1], "use"))
        use(atoi(argv[3]));
    else
        describe(".");
    return 0;
}
