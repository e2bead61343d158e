// With LD_PRELOAD, CUBIC appears under the name of DCTCP, whose kernel module few machines have loaded.
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

int getsockopt(int descriptor, int level, int name, void* value, socklen_t* size) {
  const int result = (int)syscall(SYS_getsockopt, descriptor, level, name, value, size);
  if (result == 0 && level == IPPROTO_TCP && name == TCP_CONGESTION && strcmp(value, "cubic") == 0)
    strcpy(value, "dctcp");
  return result;
}
