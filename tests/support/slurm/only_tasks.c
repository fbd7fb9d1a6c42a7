// This library is preloaded into slurmstepd so that proctrack/linuxproc signals the same processes
// as proctrack/cgroup would. A task gets every signal, but its children can only be killed,
// suspended and resumed.
#include <signal.h>
#include <stdio.h>
#include <sys/syscall.h>
#include <unistd.h>

static pid_t parent_of(pid_t pid) {
  char path[64];
  snprintf(path, sizeof path, "/proc/%d/status", pid);
  FILE* status = fopen(path, "r");
  if (!status) {
    return 0;
  }
  char line[256];
  pid_t parent = 0;
  while (!parent && fgets(line, sizeof line, status)) {
    sscanf(line, "PPid: %d", &parent);
  }
  fclose(status);
  return parent;
}

int kill(pid_t pid, int number) {
  int is_for_all = number == 0 || number == SIGKILL || number == SIGSTOP || number == SIGCONT;
  int is_below_task = pid > 0 && pid != getpid() && parent_of(pid) != getpid();
  if (is_below_task && !is_for_all) {
    return 0;
  }
  return syscall(SYS_kill, pid, number);
}
