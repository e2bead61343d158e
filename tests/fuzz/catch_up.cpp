// Gives a newcomer any snapshots and records of the global model. Each must be applied, or refused by
// InvalidArgument, after which the download goes on with another source. Two steps are the header and the
// arrays of one message, and get the right length and checksum.
#include "synchronizer/lockstep/catch_up.hpp"

#include <string>
#include <vector>

#include "driver.hpp"
#include "state_steps.hpp"
#include "support/state_file.hpp"
#include "tutti/error.hpp"

namespace tutti::fuzz {
namespace {

constexpr std::size_t parameters = 200;
constexpr std::size_t count = 40;

State message_with(std::string_view array) {
  State message;
  message.set_integer("version", 1);
  message.set_integer("first", 8);
  message.set_integer("count", count);
  std::vector<float> values(count);
  values[3] = 0.5F;
  message.set_array(std::string(array), values);
  return message;
}

State record_with(std::string_view array, std::uint64_t automatic_period) {
  State record = message_with(array);
  record.set_array("options", std::vector{0.7F, automatic_period > 0 ? 0 : 0.9F, 1.0F, 1.0F});
  record.set_integer("automatic_period", automatic_period);
  record.set_real("divisor", 2);
  record.set_real("replicas", 2);
  record.set_integer("step", 16);
  return record;
}

}  // namespace

std::vector<Input> examples() {
  State snapshot = message_with(methods::global_model_name);
  snapshot.set_array(std::string(methods::velocity_name), std::vector<float>(count));
  std::vector records{record_with("mean", 0), record_with("sum", 8)};
  for (const std::string codec : {"", "int4", "int8", "onebit", "bf16", "blocktopk"}) {
    State sum = record_with("sum", 0);
    if (!codec.empty()) sum.set("codec", codec);
    sum.set_array("pieces", std::vector<std::uint64_t>{8, 8 + count});
    records.push_back(State::decode(synchronizer::record_of_sum(sum, nullptr)));
  }
  std::vector<Input> inputs;
  for (const State& record : records) {
    Input& input = inputs.emplace_back(Input{0, steps_of(snapshot)});
    for (const Step& step : steps_of(record)) input.steps.push_back(step);
  }
  return inputs;
}

void run(const Input& input) {
  synchronizer::CatchUp newcomer(parameters);
  for (std::size_t i = 0; i + 1 < input.steps.size(); i += 2) {
    try {
      newcomer.receive(state_file(input.steps[i].bytes, input.steps[i + 1].bytes));
    } catch (const InvalidArgument&) {
      // The message was refused.
    }
  }
  for (const auto& [name, array] : newcomer.global_model().entries())
    check(std::get<State::Array>(array).count() == parameters, "each array has the size of the model");
  synchronizer::hash_of_global_model(newcomer.global_model(), nullptr);
}

}  // namespace tutti::fuzz
