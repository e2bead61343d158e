// Gives simulated hosts a network that is not IP, as InfiniBand is: with this library in LD_PRELOAD, Open MPI
// reaches them through UCX's System V memory. Otherwise it publishes only network addresses for other hosts.
#include <dlfcn.h>
#include <stdint.h>

typedef int Query(void* worker, uint64_t* attributes);

/// The first field of ucp_worker_attr_t is the mask of those that are valid.
int ucp_worker_query(void* worker, uint64_t* attributes) {
  const uint64_t address_flags = 4;  // UCP_WORKER_ATTR_FIELD_ADDRESS_FLAGS
  Query* query = 0;
  *(void**)&query = dlsym(dlopen("libucp.so.0", RTLD_NOW), "ucp_worker_query");
  *attributes &= ~address_flags;
  return query(worker, attributes);
}
