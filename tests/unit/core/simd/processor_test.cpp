// This program links a library that was built for another processor. It must be ended before its
// first line runs.
#include <cstdio>

namespace {

/// Prints a line when a global object is constructed, which happens before main().
struct Early {
  Early() { std::puts("processor_test: a global object was constructed"); }
};

const Early early;

}  // namespace

int main() {
  std::puts("processor_test: main() was reached");
}
