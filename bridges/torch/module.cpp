// The Python module tutti_torch.engine.
#include <pybind11/chrono.h>
#include <torch/csrc/utils/pybind.h>

#include <torch/csrc/distributed/c10d/Store.hpp>

#include "compressed_gradients.hpp"

namespace {

using tutti::pytorch::Backend;
using tutti::pytorch::CompressedGradients;
using Unlocked = pybind11::call_guard<pybind11::gil_scoped_release>;

c10::intrusive_ptr<Backend> create(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size,
                                   std::chrono::milliseconds timeout, const std::string& common_host,
                                   const std::string& name) {
  return c10::make_intrusive<Backend>(Backend::Place{.store = store,
                                                     .rank = rank,
                                                     .size = size,
                                                     .timeout = timeout,
                                                     .common_host = common_host,
                                                     .name = name});
}

}  // namespace

PYBIND11_MODULE(engine, module) {
  pybind11::module::import("torch.distributed");  // defines the base class
  pybind11::class_<Backend, c10d::Backend, c10::intrusive_ptr<Backend>>(module, "Backend")
      .def(pybind11::init(&create), pybind11::arg("store"), pybind11::arg("rank"), pybind11::arg("size"),
           pybind11::arg("timeout"), pybind11::arg("common_host"), pybind11::arg("name"), Unlocked())
      .def("_set_default_timeout", &Backend::setTimeout, pybind11::arg("timeout"));  // as in ProcessGroupGloo
  pybind11::class_<CompressedGradients, c10::intrusive_ptr<CompressedGradients>>(module,
                                                                                 "CompressedGradients")
      .def(pybind11::init<c10::intrusive_ptr<Backend>, std::vector<CompressedGradients::Parameter>,
                          std::string>(),
           Unlocked())
      .def("add", &CompressedGradients::add, Unlocked())
      .def("save", &CompressedGradients::save, Unlocked())
      .def("restore", &CompressedGradients::restore, Unlocked());
  module.def("drain_groups", &tutti::pytorch::drain_groups, Unlocked());
  module.def("finish_process", &tutti::pytorch::finish_process, Unlocked());
}
