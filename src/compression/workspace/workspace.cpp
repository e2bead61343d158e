#include "workspace/workspace.hpp"

#include <array>
#include <cmath>
#include <cstring>
#include <type_traits>
#include <utility>

#include "base/huge_pages.hpp"
#include "codecs/loops/select.hpp"
#include "simd/simd.hpp"
#include "workspace/hash.hpp"

namespace tutti::workspace {
namespace {

/// The formula and the rounding are template arguments, so that the loop has no branches and is vectorized.
template <Formula formula, DType rounding, bool is_relative>
void apply_to_all(const Elementwise& operation) {
  constexpr bool has_half_z = formula == Formula::lookahead;
  float* __restrict const ys = operation.y;
  const float* __restrict const xs = operation.x;
  auto* __restrict const zs = static_cast<std::conditional_t<has_half_z, std::uint16_t, float>*>(operation.z);
  const float a = operation.a;
  const float b = operation.b;
  const float c = operation.c;
  for (std::uint64_t i = 0, count = operation.count; i < count; ++i) {
    float x = 0;
    float z = 0;
    if constexpr (reads_x(formula)) x = rounded(xs[i], rounding);
    if constexpr (is_relative) x -= ys[i];
    if constexpr (has_half_z)
      z = simd::from_bfloat16(zs[i]);
    else if constexpr (reads_z(formula))
      z = zs[i];
    evaluate(formula, a, b, c, ys[i], x, z);
    if constexpr (has_half_z)
      zs[i] = simd::to_bfloat16(z);
    else if constexpr (writes_z(formula))
      zs[i] = z;
  }
}

template <Formula formula, DType rounding>
void apply_with_rounding(const Elementwise& operation) {
  (operation.is_relative ? apply_to_all<formula, rounding, true>
                         : apply_to_all<formula, rounding, false>)(operation);
}

template <Formula formula>
void apply_formula(const Elementwise& operation) {
  if (operation.rounding == DType::bf16) return apply_with_rounding<formula, DType::bf16>(operation);
  if (operation.rounding == DType::f16) return apply_with_rounding<formula, DType::f16>(operation);
  apply_with_rounding<formula, DType::f32>(operation);
}

class HostWorkspace final : public Workspace {
 public:
  std::optional<void*> stream() const override { return {}; }

  std::shared_ptr<void> allocate(std::size_t bytes) override {
    void* const data = ::operator new(bytes);
    base::prefer_huge_pages(data, bytes);
    return {data, [](void* memory) { ::operator delete(memory); }};
  }

  std::shared_ptr<void> allocate_for_host(std::size_t bytes) override { return allocate(bytes); }

  void wait() override {}

  void copy_bytes(void* to, const void* from, std::size_t bytes) override { simd::copy(to, from, bytes); }

  void zero_bytes(void* memory, std::size_t bytes) override {
    if (bytes > 0) std::memset(memory, 0, bytes);
  }

  void copy_many(std::span<const simd::Copy> copies, float factor) override {
    simd::copy_many(copies, factor);
  }

  void convert(simd::Target to, simd::Source from, std::size_t count) override {
    simd::convert(to.type == DType::f32 ? from.type : to.type, Op::sum, to, from, count);
  }

  void apply(const Elementwise& operation) override {
    // Divisions are slow enough to need the widest vectors, and most divisors count ranks.
    const float a = operation.a;
    if (operation.formula == Formula::divide && a >= 1 && a < 0x1p24F && a == std::floor(a))
      return simd::divide({operation.y, operation.count}, static_cast<std::uint64_t>(a));
    [&]<unsigned... formulas>(std::integer_sequence<unsigned, formulas...>) {
      constexpr std::array loops{&apply_formula<static_cast<Formula>(formulas)>...};
      loops[static_cast<unsigned>(operation.formula)](operation);
    }
    (std::make_integer_sequence<unsigned, formula_count>());
  }

  double norm(std::span<const float> values) override {
    return std::sqrt(codecs::loops::sum_of_squares(values.data(), values.size()));
  }

  std::uint64_t hash(simd::Source values, std::size_t count, std::uint64_t first) override {
    return hash_on_host(values, count, first);
  }

  void mark_non_finite(std::span<const float> values, std::uint32_t* mark, std::uint32_t label) override {
    if (*mark == 0 && !simd::all_finite(values)) *mark = label;
  }
};

}  // namespace

bool Workspace::all_finite(std::span<const float> values) {
  FiniteCheck check(*this);
  check.add(values);
  wait();
  return !check.take();
}

void Workspace::add_from_host(std::span<float> y, std::span<const float> x) {
  if (!stream()) return add(y, x);
  Array<float> uploaded(*this);
  copy(uploaded.resize(x.size()), x);
  add(y, uploaded.span());
  wait();
}

Workspace& host() {
  static Workspace* const workspace = new HostWorkspace;  // threads may use it while the process exits
  return *workspace;
}

}  // namespace tutti::workspace
