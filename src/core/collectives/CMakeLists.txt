# A short call passes through the eight files of the first line. They are in one batch of a unity build, and can inline each other.
tutti_layer(collectives SOURCES
  call.cpp communicator/communicator.cpp communicator/state.cpp selector.cpp signature.cpp shm/backend.cpp shm/group.cpp shm/short_call.cpp
  agreement.cpp backend_context.cpp choice.cpp failure_detector.cpp mailbox.cpp messages.cpp progress_engine.cpp task_operation.cpp topology.cpp
  progress_monitor.cpp traced_call.cpp tuning_profile.cpp unseen_failure.cpp
  communicator/blocks.cpp communicator/broadcast_state.cpp communicator/common_errors.cpp communicator/layout.cpp communicator/send_receive.cpp
  hierarchical/backend.cpp hierarchical/blocks.cpp hierarchical/pipeline.cpp hierarchical/segments.cpp hierarchical/task.cpp
  mpi/backend.cpp
  p2p/algorithm_selector.cpp p2p/backend.cpp p2p/direct_reduction.cpp p2p/geometry.cpp p2p/plan.cpp p2p/schedule_task.cpp
  shm/operation.cpp shm/staged_collective.cpp shm/symmetric_heap.cpp)
