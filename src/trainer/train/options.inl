// The options of `tutti train`. One row defines an option: its field in TrainOptions, its flag (the same name
// with dashes), its default, its help text, and what must have the same value. The command line, the file of
// --config, the comparison between ranks, the journal and the checkpoint all use these rows.
//
// TUTTI_OPTION(type, field, default, form, group, agreement, help); see TrainOption for the columns.

TUTTI_OPTION(std::string, data, "digits", "SOURCE", "Data", none,
             "Train on these samples: digits (built in), fashion-mnist (if installed), a CSV or LIBSVM file, "
             "a folder with the IDX files of MNIST, the characters of text:FILE[:length=64], or words:FILE. "
             "Files may end in .gz. Or take images from tutti feed --name NAME: feed:NAME")
TUTTI_OPTION(std::uint64_t, split_seed, 1, "SEED", "Data", checkpoint,
             "Seed the train/test split of data that have no test set")
TUTTI_OPTION(double, test_fraction, 0.2, "FRACTION", "Data", replay,
             "Tables and text: use this fraction of the samples for testing")
TUTTI_OPTION(std::string, label, "", "COLUMN", "Data", replay,
             "CSV: read labels from this column: its name, first, last, or a number from 1. By default, it is "
             "the column named label, class or target, or else the last one")
TUTTI_OPTION(std::string, ignore, "", "COLUMNS", "Data", replay,
             "CSV: leave out these columns, for example city,3. Text columns with many different values are "
             "always left out, and row numbers unless the list contains none")
TUTTI_OPTION(bool, standardize, true, "", "Data", replay,
             "Tables: scale numeric features and real targets to mean 0 and variance 1; sparse features of "
             "LIBSVM files to a largest magnitude of 1")
TUTTI_OPTION(std::string, augment, "", "CHANGES", "Data", replay,
             "Images: augment the training set at random, differently in each epoch. For example, "
             "affine:shift=2:rotate=10:elastic=1 shifts by up to 2 pixels, rotates by up to 10 degrees, and "
             "deforms by about 1 pixel")

TUTTI_OPTION(std::string, model, "128", "MODEL", "Model and optimizer", replay,
             "Set the widths of the hidden layers, for example 512,512; none means softmax regression. Or "
             "use residual:WIDTHxBLOCKS, for images lenet, lstm:UNITS or rnn:UNITS, for text "
             "transformer:WIDTHxBLOCKS, or for words wide:WIDTH[:active=0.05]")
TUTTI_OPTION(std::string, activation, "relu", "relu|tanh", "Model and optimizer", replay,
             "Choose the activation function")
TUTTI_OPTION(std::string, loss, "cross_entropy", "cross_entropy|squared", "Model and optimizer", checkpoint,
             "Choose the loss function; squared is for real targets in a table")
TUTTI_OPTION(std::string, optimizer, "sgd", "sgd|adam", "Model and optimizer", checkpoint,
             "Choose the optimizer; for text and words, the default is adam")
TUTTI_OPTION(std::optional<float>, lr, {}, "RATE", "Model and optimizer", replay,
             "Set the learning rate; see below for auto")
TUTTI_OPTION(std::string, lr_schedule, "cosine", "constant|step|cosine", "Model and optimizer", replay,
             "Choose how the learning rate decays")
TUTTI_OPTION(std::size_t, warmup_steps, 0, "STEPS", "Model and optimizer", replay,
             "Increase the learning rate from 0 during these first steps")
TUTTI_OPTION(std::optional<float>, momentum, {}, "FACTOR", "Model and optimizer", replay,
             "Set the momentum of sgd; see below for auto")
TUTTI_OPTION(float, beta1, 0.9F, "FACTOR", "Model and optimizer", replay,
             "Set the first decay factor of adam")
TUTTI_OPTION(float, beta2, 0.999F, "FACTOR", "Model and optimizer", replay,
             "Set the second decay factor of adam")
TUTTI_OPTION(float, weight_decay, 5e-4F, "FACTOR", "Model and optimizer", replay,
             "Set the L2 penalty; for words, the default is 0")

TUTTI_OPTION(std::size_t, epochs, 60, "N", "Training", replay, "Train for this many passes over the samples")
TUTTI_OPTION(std::size_t, steps, 0, "N", "Training", replay,
             "Train for this many steps; 0 defers to --epochs")
TUTTI_OPTION(std::size_t, global_batch_size, 64, "SAMPLES", "Training", checkpoint,
             "Use this many samples per step, across all ranks")
TUTTI_OPTION(std::size_t, shards, 0, "N", "Training", replay,
             "Cut each batch into this many shards, a power of two such as 16. The model is then "
             "bit-identical on any number of ranks")
TUTTI_OPTION(std::uint64_t, seed, 1, "SEED", "Training", checkpoint,
             "Seed the initial parameters and the sample order")
TUTTI_OPTION(std::string, data_partition, "global", "NAME", "Training", replay,
             "Choose the samples of a rank: global (its part of each batch), shuffled (all, in its own "
             "order), fixed (the same part always), or by-label:2 (two classes)")
TUTTI_OPTION(std::string, device, "cpu", "cpu|cuda", "Training", replay,
             "Compute on the CPU, or on one GPU per rank")
TUTTI_OPTION(std::string, interleave, "", "FILE", "Training", ranks,
             "Take turns computing with other jobs that name the same file, for example jobs.lock: while one waits "
             "for gradients, another computes")

TUTTI_OPTION(std::string, sync, "bsp", "METHOD", "Communication", replay,
             "Choose how replicas are synchronized: bsp in every step, local:period=N or diloco:period=N in every Nth, or auto to let tutti choose. See --list-sync")
TUTTI_OPTION(std::string, layout, "data", "LAYOUT", "Communication", replay,
             "Place the model on the ranks: data (each rank has all of it), tensor:grid=2x1 (grids of 2 × 1 "
             "ranks, with a block of each layer on each rank), auto (the fastest of these, layer by layer), or "
             "pipeline:stages=2 (some of the layers on each rank)")
TUTTI_OPTION(
    std::string, codec, "", "CODEC", "Communication", replay,
    "Compress gradients, or the deltas that --sync local sends, for example int8:block=128. See --list-codecs")
TUTTI_OPTION(std::size_t, bucket_size, 0, "BYTES", "Communication", replay,
             "Reduce gradients in buckets of about this size during the backward pass; 0 means 4M, or 25M on GPUs, and more for a codec on many nodes")
TUTTI_OPTION(std::size_t, first_bucket_size, 1 << 20, "BYTES", "Communication", replay,
             "Make the first bucket of a step smaller, so that communication starts earlier")
TUTTI_OPTION(std::string, algorithm, "", "NAME", "Communication", replay,
             "Use this allreduce algorithm, such as ring or tree; tutti verify lists all")
TUTTI_OPTION(std::string, order, "", "levels|canonical|any", "Communication", replay,
             "Add gradients by nodes and sites, which is the default on CPUs; in canonical order, with the same bits on "
             "any nodes; or in any order, which is the default on GPUs")

TUTTI_OPTION(bool, elastic, false, "", "Elastic training", ranks,
             "Keep training when processes die or hang, and let new ones join at any time. All processes with the same "
             "--output-dir form one run, which the same command begins, joins or continues")
TUTTI_OPTION(std::uint64_t, min_ranks, 1, "1..4096", "Elastic training", ranks,
             "With fewer processes, write a checkpoint and wait five minutes for more")
TUTTI_OPTION(std::string, store, "", "LOCATION", "Elastic training", none,
             "Set the rendezvous store: a folder that all hosts share, or "
             "etcd://HOST:PORT/PREFIX, or etcds:// for TLS. By default, it is the folder members in --output-dir")

TUTTI_OPTION(std::string, emulate_link, "", "LINK", "Experiments", ranks,
             "Emulate a slower network: every rank is a host behind a link of this rate and delay, for "
             "example 100mbit,1ms")
TUTTI_OPTION(std::string, stragglers, "", "TIME", "Experiments", ranks,
             "Simulate stragglers, for example 20ms:persistent=3x5: a step takes 20 ms, and on rank 3 five "
             "times as long")

TUTTI_OPTION(std::string, output_dir, "tutti-runs/DATE-TIME-DATA", "FOLDER", "Output", ranks,
             "Write checkpoints and metrics here, by default to a new folder for each run; an empty name writes "
             "nothing")
TUTTI_OPTION(bool, overwrite, false, "", "Output", ranks, "Replace the run that --output-dir contains")
TUTTI_OPTION(std::string, resume, "", "RUN", "Output", ranks,
             "Continue this run: its folder or one of its checkpoints. Without a name, continue the latest of "
             "tutti-runs. Options that are not given stay as they were. If RUN is also the --output-dir and has "
             "no checkpoint yet, begin it")
TUTTI_OPTION(std::uint64_t, keep, 3, "1..1000000", "Output", ranks,
             "Keep this many checkpoints, and the one with the lowest test loss")
TUTTI_OPTION(std::string, replay, "", "FILE", "Output", ranks,
             "Repeat the asynchronous run that wrote this journal.jsonl, with the same results")
TUTTI_OPTION(std::size_t, checkpoint_interval, 0, "STEPS", "Output", replay,
             "Write a checkpoint every STEPS steps; 0 means never. Results stay the same, unless they depend on "
             "time")
TUTTI_OPTION(double, checkpoint_seconds, 600, "N", "Output", ranks,
             "Also write one when the last is this many seconds old; 0 means never. The end of a run always has a "
             "checkpoint")
TUTTI_OPTION(std::size_t, eval_interval, 1, "EPOCHS", "Output", replay,
             "Evaluate the model every EPOCHS epochs; 0 means only at the end")
TUTTI_OPTION(std::size_t, log_interval, 1, "EPOCHS", "Output", ranks, "Print a line every EPOCHS epochs")
TUTTI_OPTION(bool, log_steps, false, "", "Output", ranks, "Write the times of every step to steps.jsonl")
TUTTI_OPTION(std::size_t, verify_interval, 0, "STEPS", "Output", replay,
             "Compare the replicas of all ranks every STEPS steps; 0 means only at the end")

#undef TUTTI_OPTION
