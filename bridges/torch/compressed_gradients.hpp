#pragma once

#include <list>
#include <memory>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "backend.hpp"
#include "tutti/reducer.hpp"

namespace tutti::pytorch {

/// Averages the gradients of a model over the ranks of a group, compressed by a codec. It is called by a hook
/// of DistributedDataParallel, whose buckets may change: what a codec has not sent yet belongs to a
/// parameter.
///
/// All ranks call the same functions in the same order.
class CompressedGradients final : public torch::CustomClassHolder {
 public:
  /// A parameter of the model: its name, number of elements, and number of rows if it is a matrix, or 0.
  using Parameter = std::tuple<std::string, std::size_t, std::size_t>;
  /// The fields of a ReducerState: step, ranks, arrays and checksum.
  using State =
      std::tuple<std::uint64_t, Rank, std::vector<std::pair<std::string, at::Tensor>>, std::uint64_t>;

  /// Collective and blocking. `codec` has the syntax of ReducerOptions::codec.
  CompressedGradients(c10::intrusive_ptr<Backend> backend, const std::vector<Parameter>& parameters,
                      const std::string& codec);
  ~CompressedGradients() override;

  /// Adds a bucket: gradients[i] is that of the parameter with the number parameters[i]. With the last bucket
  /// of a step, the operation is complete when all gradients of the step have been replaced by their
  /// averages.
  Backend::Handle add(const std::vector<std::size_t>& parameters, const Tensors& gradients, bool is_last);

  /// See Reducer::save().
  State save();
  /// See Reducer::restore().
  void restore(const State& state);

 private:
  /// Executes `body` after the other operations of this group, and returns when it is complete.
  void run(const char* title, std::function<void(Connection&)> body);

  /// The data of operations. It exists until the last of them is complete.
  struct Shared {
    std::list<Reducer>::iterator reducer;  ///< in Connection::reducers, so that it ends with the group
    std::vector<std::pair<std::size_t, at::Tensor>> added;  ///< gradients of this step, by parameter
  };

  c10::intrusive_ptr<Backend> backend_;
  std::vector<Parameter> parameters_;
  std::shared_ptr<Shared> shared_ = std::make_shared<Shared>();
};

}  // namespace tutti::pytorch
