/* Records what would survive a power cut: fsync(2) on a directory appends its entries to the file LOG, as a line
 * `PATH NAME:INODE NAME:INODE ... `. /etc/ld.so.preload loads this library into every program. */
#include <dirent.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

int fsync(int file) {
    char link[32], path[4096] = "", *line;
    size_t length;
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    DIR *directory = readlink(link, path, sizeof path - 1) > 0 ? opendir(link) : NULL;
    if (directory) {
        FILE *text = open_memstream(&line, &length);
        struct stat status;
        fprintf(text, "%s ", path);
        for (struct dirent *entry; (entry = readdir(directory));)
            if (fstatat(file, entry->d_name, &status, AT_SYMLINK_NOFOLLOW) == 0)
                fprintf(text, "%s:%lu ", entry->d_name, (unsigned long)status.st_ino);
        fputc('\n', text);
        fclose(text);
        closedir(directory);
        int log = open(LOG, O_WRONLY | O_APPEND | O_CLOEXEC);
        write(log, line, length);
        close(log);
        free(line);
    }
    return syscall(SYS_fsync, file);
}
