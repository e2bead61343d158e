#include "driver.hpp"

#include <algorithm>
#include <array>
#include <atomic>
#include <cstdio>
#include <cstdlib>
#include <new>
#include <random>

// NOLINTNEXTLINE(readability-identifier-naming): libFuzzer defines it
extern "C" std::size_t LLVMFuzzerMutate(std::uint8_t* bytes, std::size_t size, std::size_t max_size);

namespace tutti::fuzz {
namespace {

constexpr std::string_view separator = "\n@@";
constexpr std::size_t max_steps = 32;

/// A peer may announce a huge message, and tutti then expects std::bad_alloc. The address sanitizer would end
/// the program instead, so larger allocations fail while an input is tested.
constexpr std::size_t max_allocation = 4 << 20;
std::atomic<bool> limits_allocations = false;

const std::vector<Input>& all_examples() {
  static const std::vector<Input> all = examples();
  return all;
}

Input decode(std::string_view text) {
  Input input{.setting = value_from<std::uint8_t>(text)};
  for (auto at = text.find(separator, 1); at != std::string_view::npos && input.steps.size() < max_steps;) {
    text.remove_prefix(at + separator.size());
    if (text.empty()) break;
    at = text.find(separator, 1);
    input.steps.push_back({value_from<std::uint8_t>(text), std::string(text.substr(0, at).substr(1))});
  }
  return input;
}

std::string encode(const Input& input) {
  std::string text = bytes_of(input.setting);
  for (const Step& step : input.steps) text.append(separator).append(bytes_of(step.action) + step.bytes);
  return text;
}

/// Replaces a number in JSON by a small or an extreme one, or by another type. Mutations of bytes rarely
/// achieve that.
void replace_number(std::string& text, std::minstd_rand& random) {
  static constexpr std::array values{
      "0",    "-1", "0.5", "1e300", "-1e300", "65536", "2147483648", "18446744073709551615",
      "null", "[]", "{}",  "true",  "\"\""};
  constexpr const char* digits = "0123456789";
  const std::size_t begin = text.find_first_of(digits, random() % (text.size() + 1));
  if (begin == std::string::npos) return;
  const std::string value =
      random() % 2 == 0 ? std::to_string(random() % 5) : values[random() % values.size()];
  text.replace(begin, text.find_first_not_of(digits, begin) - begin, value);
}

void mutate(Input& input, std::minstd_rand& random) {
  const auto any_of = [&random](auto& list) -> auto& {
    return list[random() % list.size()];
  };
  const Input& example = any_of(all_examples());
  if (input.steps.empty() || random() % 64 == 0) {
    input = example;
    return;
  }
  const auto step = input.steps.begin() + static_cast<std::ptrdiff_t>(random() % input.steps.size());
  switch (random() % 16) {
    case 0: input.setting = static_cast<std::uint8_t>(random()); break;
    case 1:
    case 2: step->action = static_cast<std::uint8_t>(random()); break;
    case 3: input.steps.insert(step, any_of(example.steps)); break;
    case 4: input.steps.insert(step, Step(any_of(input.steps))); break;
    case 5: input.steps.erase(step); break;
    case 6:
    case 7: replace_number(step->bytes, random); break;
    default:
      // Half of the mutations cannot insert bytes, which would shift the fields of binary records.
      const std::size_t size = step->bytes.size();
      step->bytes.resize(size + (size == 0 || random() % 2 == 0 ? 64 : 0));
      step->bytes.resize(
          LLVMFuzzerMutate(reinterpret_cast<std::uint8_t*>(step->bytes.data()), size, step->bytes.size()));
  }
}

}  // namespace

std::string Input::joined() const {
  std::string all;
  for (const Step& step : steps) all += step.bytes;
  return all;
}

void check(bool holds, const char* expectation) {
  if (holds) return;
  std::fprintf(stderr, "expected: %s\n", expectation);
  std::abort();
}

}  // namespace tutti::fuzz

using namespace tutti::fuzz;

void* operator new(std::size_t size) {
  void* const memory = size > max_allocation && limits_allocations ? nullptr : std::malloc(size);
  if (memory == nullptr) throw std::bad_alloc();
  return memory;
}

void* operator new[](std::size_t size) {
  return operator new(size);
}

// The sanitizer would report its own operators as not matching those above.
void* operator new(std::size_t size, const std::nothrow_t& /*tag*/) noexcept {
  return std::malloc(size);
}

void operator delete(void* memory) noexcept {
  std::free(memory);
}

void operator delete[](void* memory) noexcept {
  std::free(memory);
}

void operator delete(void* memory, std::size_t /*size*/) noexcept {
  std::free(memory);
}

void operator delete[](void* memory, std::size_t /*size*/) noexcept {
  std::free(memory);
}

extern "C" int LLVMFuzzerInitialize(int* count, char*** arguments) {
  all_examples();
  // Every input ends with closed connections, so a reader that still waits is a finding. The default limit
  // is 20 minutes.
  static std::string limit = "-timeout=30";
  // An input reaches thousands of edges here, and counting how rare each is would take a third of the time.
  static std::string schedule = "-entropic=0";
  static std::vector<char*> all(*arguments, *arguments + *count + 1);
  all.insert(all.begin() + 1, {limit.data(), schedule.data()});  // later options of the user win
  *count += 2;
  *arguments = all.data();
  return 0;
}

extern "C" std::size_t LLVMFuzzerCustomMutator(std::uint8_t* bytes, std::size_t size, std::size_t max_size,
                                               unsigned seed) {
  static std::size_t examples_used = 0;
  std::minstd_rand random(seed);
  char* const text = reinterpret_cast<char*>(bytes);
  Input input = decode({text, size});
  if (examples_used < all_examples().size())
    input = all_examples()[examples_used++];
  else
    mutate(input, random);
  return encode(input).copy(text, max_size);
}

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* bytes, std::size_t size) {
  limits_allocations = true;
  run(decode({reinterpret_cast<const char*>(bytes), size}));
  limits_allocations = false;
  return 0;
}
