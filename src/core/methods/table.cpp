#include <array>

#include "methods/policies/policy.hpp"

namespace tutti::methods {

// Each of these functions is defined in the file with the name of its method, which also explains the method.
std::vector<Phase> make_async(Setup& setup);
std::vector<Phase> make_backup(Setup& setup);
std::vector<Phase> make_bsp(Setup& setup);
std::vector<Phase> make_codistill(Setup& setup);
std::vector<Phase> make_cutoff(Setup& setup);
std::vector<Phase> make_easgd(Setup& setup);
std::vector<Phase> make_gossip(Setup& setup);
std::vector<Phase> make_local(Setup& setup);
std::vector<Phase> make_param_exchange(Setup& setup);
std::vector<Phase> make_registry(Setup& setup);
std::vector<Phase> make_selsync(Setup& setup);
std::vector<Phase> make_shadow(Setup& setup);
std::vector<Phase> make_smooth_switch(Setup& setup);
std::vector<Phase> make_subnet(Setup& setup);
std::vector<Phase> make_sync_switch(Setup& setup);

namespace {

constexpr std::array table{
    Method{"bsp", "Average the gradients of all ranks in every step",
           "Valiant, Bulk-synchronous parallel, 1990",
           "payload=gradient|parameters, momentum=keep|average|reset", "payload=gradient", make_bsp},
    Method{"local", "Average the replicas after several steps (local SGD, SlowMo, DiLoCo)",
           "Stich, Local SGD, ICLR 2019; Lin et al., post-local SGD, ICLR 2020; Wang et al., SlowMo, ICLR "
           "2020; Douillard et al., Streaming DiLoCo, 2025",
           "period=8, warmup=0, outer-lr=1, outer-momentum=0, nesterov=off, fragments=1, delay=0, "
           "momentum=keep|average|reset",
           "period=1", make_local},
    Method{"selsync", "Average the replicas when gradients change", "Tyagi, Swany, SelSync, CLUSTER 2023",
           "delta=0.1, window=25, smoothing=0.1, payload=parameters|gradient, max-interval=16, "
           "momentum=keep|average|reset",
           "delta=0", make_selsync},
    Method{"sync-switch", "Begin as bsp, and continue as async",
           "Li et al., Sync-Switch, ICDCS 2021; policy=elastic|greedy is our reconstruction",
           "switch-at=0.25, reverse=off, momentum=keep|reset|rescale, policy=none|elastic|greedy",
           "switch-at=1", make_sync_switch},
    Method{"smooth-switch", "Begin as async, and wait for more and more ranks",
           "our reconstruction of Vora et al., A hybrid approach to parallel SGD, 2024",
           "initial-quorum=1, every=0, merge=sum|mean, reverse=off", "initial-quorum=#", make_smooth_switch},
    Method{"backup", "Finish each step without the slowest ranks",
           "Chen et al., Revisiting distributed synchronous SGD, 2016",
           "backup=1, late=drop|carry|stale, deadline=0", "backup=0", make_backup},
    Method{"cutoff", "Finish each step with as many ranks as are predicted to give the highest throughput",
           "our reconstruction of Teng, Wood, High throughput synchronous distributed SGD, 2018",
           "predictor=deadline|elfving|empirical|kalman, window=20, min-fraction=0.5, late=drop|carry|stale, "
           "deviations=3",
           "predictor=elfving:min-fraction=1", make_cutoff},
    Method{"async", "Apply each gradient as soon as it arrives",
           "Dutta et al., Slow and stale gradients can win the race, AISTATS 2018",
           "quorum=1, merge=sum|mean", "quorum=#", make_async},
    Method{"param-exchange", "Average the latest parameters of all ranks whenever some have new ones",
           "our reconstruction of Joshi, Iutzeler, Amini, An asynchronous distributed framework, 2017",
           "quorum=3/4 of the ranks", "quorum=#", make_param_exchange},
    Method{"shadow", "Average the replicas in the background, without waiting",
           "our reconstruction of ShadowSync (Zheng et al., 2020), without Hogwild or parameter servers",
           "merge=average|bmuf|easgd, alpha=0.5, rate, block, max-staleness=16", "max-staleness=0:alpha=1",
           make_shadow},
    Method{"easgd", "Move the replicas and a common center towards each other",
           "Zhang, Choromanska, LeCun, Elastic averaging SGD, NeurIPS 2015",
           "period=4, alpha=0.5, beta=0.9, momentum=keep|average|reset", "alpha=1:beta=1:period=1",
           make_easgd},
    Method{"gossip", "Average each replica with those of a few other ranks",
           "our reconstruction of Jin et al., How to scale distributed deep learning?, 2016",
           "graph=pairs|pull|push|ring|exponential|all, wait=off, period=1, max-staleness=4",
           "graph=all:wait=on", make_gossip},
    Method{"registry", "Train independently, and exchange models with a registry (see tutti registry)",
           "our reconstruction of Tuor et al., 2022, based on Xie et al., FedAsync, 2019",
           "address=, secret=, client=rank|job, period=20, alpha=0.6, staleness=polynomial:0.5, buffer=1, "
           "proximal=0",
           "client=job:alpha=1:staleness=none:period=1", make_registry},
    Method{"subnet", "Train a part of the model on each rank",
           "our reconstruction of Singh et al., Model parallelism with subnetwork data parallelism, 2025",
           "coverage=0.5, by=neuron|block, masking=forward|backward", "coverage=1", make_subnet},
    Method{"codistill", "Train one model in each group of ranks, and learn from the outputs of the others",
           "Sodhani et al., A closer look at codistillation for distributed training, 2020",
           "groups=2, period=100, lag, alpha=1, loss=kl|mse, decay=keep|falls", "groups=1", make_codistill},
};

}  // namespace

std::span<const Method> all_methods() {
  return table;
}

}  // namespace tutti::methods
