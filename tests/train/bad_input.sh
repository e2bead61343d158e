#!/usr/bin/env bash
# Tests that every invalid input ends the job with a clear message and a non-zero status, without hanging.
# Usage: bad_input.sh TUTTI SOURCE [LAUNCH…]
set -uo pipefail
tutti=$1 source=$2
shift 2
launch=("$@")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
failed=0
passed=0

# expect TEXT ARGUMENTS…: checks that tutti prints TEXT exactly once, and that its exit status is 2 or $wanted.
expect() {
  local text=$1 status output
  shift
  output=$(timeout 60 "${launch[@]}" "$tutti" "$@" 2>&1 </dev/null)
  status=$?
  if [ $status != "${wanted:-2}" ] || ! grep -qF -- "$text" <<<"$output"; then
    failed=$((failed + 1))
    printf 'FAILED (status %s): tutti %s\n  expected output: %s\n%s\n' "$status" "$*" "$text" "$output"
  elif [ "$(grep -cF -- "$text" <<<"$output")" != 1 ]; then
    failed=$((failed + 1))
    printf 'FAILED: tutti %s says it more than once:\n%s\n' "$*" "$output"
  else
    passed=$((passed + 1))
  fi
}

cd "$work" || exit 1
head -c 20000 "$source/tools/data/digits.csv.gz" >cut.csv.gz
printf '1,2,0\n2,inf,1\n3,4,1\n' >infinite.csv
printf '1,2,0\n2,3,1\n3,4,0.5\n' >label.csv
printf '1,2,0\n' >single.csv
printf '1,2,0\n2,3,1\n3,4,1\n4,1,0\n5,6,1\n' >numbers.csv
: >empty.csv
mkdir idx
for part in train t10k; do
  printf '\0\0\010\003\0\0\0\002\0\0\0\001\0\0\0\001ab' >idx/$part-images-idx3-ubyte
  printf '\0\0\010\001\0\0\0\002\012\012' >idx/$part-labels-idx1-ubyte
done
mkdir cut
cp idx/* cut/
printf '\0\0\010\003\0\0\0\005\0\0\0\001\0\0\0\001ab' >cut/train-images-idx3-ubyte
"${launch[@]}" "$tutti" train --steps 5 --output-dir good >/dev/null 2>&1 || { echo "FAILED: a run with valid options"; failed=$((failed + 1)); }
head -c 1000 good/checkpoint.tutti >short.tutti

expect "--epochz" train --epochz 5
expect "--lr" train --lr fast
expect "unknown option --batch-size; use --global-batch-size" train --batch-size 32
expect "there is no latest run" train --resume
expect "--resume: the value is empty" train --resume ""
expect "--steps: expected a whole number from 0 to 1000000000000, not 'last'" train --steps first --steps last
echo 'train.steps=abc' >abc.toml
echo '--epochs=3' >dashes.toml
expect "--config abc.toml: --steps: expected a whole number" train --config abc.toml
expect "has no option's name; expected COMMAND.OPTION=VALUE" train --config dashes.toml
expect "--config: cannot read the file 'none.toml'" train --config none.toml
expect "choose what to explain: --algorithm NAME" explain
expect "name a command" # without arguments
expect "no such file or folder" train --data missing.csv
expect "cut.csv.gz': the compressed data are cut short" train --data cut.csv.gz
expect "line 2 column 2: 'inf' is not a finite number" train --data infinite.csv
expect "line 3 column 3: the label 0.5 is no class" train --data label.csv
expect "'cut/train-images-idx3-ubyte' is not a table in text form, but an IDX file" train --data cut/train-images-idx3-ubyte
expect "all images have the label 10, so there is nothing to learn" train --data idx
expect "cut/train-images-idx3-ubyte' is cut short" train --data cut
expect "0 samples" train --data empty.csv
expect "found 1 samples; at least one for training" train --data single.csv
expect "--epochs: expected a whole number" train --epochs -1
expect "--steps: expected a whole number" train --steps=-5
expect "--global-batch-size: expected a whole number" train --global-batch-size 1e99
expect "test fraction 0: expected more than 0" train --test-fraction 0
expect "expected at most" train --epochs 999999999999
expect "--codec zip (see --list-codecs): unknown codec 'zip'; expected one of" train --codec zip
expect "global batch is 0" train --global-batch-size 0
expect "short.tutti' is cut short" train --resume short.tutti
expect "belongs to another run: its model is" train --resume good/checkpoint.tutti --model 16
expect "lenet needs images of at least 12 × 12 pixels, but the samples of digits are images of 8 × 8" train --model lenet
expect "--model lstm:64 needs images, but the samples of numbers.csv are not images; use a model of dense layers, such as --model 128" train --model lstm:64 --data numbers.csv
expect "--sync subnet cannot divide a model that contains: LSTM layer; use dense layers" train --model lstm:16 --sync subnet
expect "--sync subnet:by=block requires a model with residual blocks" train --sync subnet:by=block
TUTTI_DATA_DIR=nowhere expect "no folder 'nowhere/fashion-mnist'; install Debian's dataset-fashion-mnist" train --data fashion-mnist
expect "cannot open 'none.tutti'" train --resume none.tutti
expect "cannot open 'none.tutti'" predict none.tutti --data numbers.csv
expect "cannot open 'none.csv'" predict good --data none.csv
expect "cannot make the output folder" train --output-dir empty.csv
expect "unknown allreduce algorithm 'fancy'" train --algorithm fancy --steps 1 --output-dir ""
expect "of memory on each rank, but" train --model residual:128x1000000
expect "--maxbytes 1099511627776 would need 2.0 TiB" bench -b 4 -e 1T
expect "of memory on each rank, but" train --model 1000000,1000000,1000000
wanted=3 expect "the loss is nan" train --lr 1e30 --output-dir ""
TUTTI_ALGORITHM=fancy expect "unknown allreduce algorithm 'fancy'" train --steps 1 --output-dir ""
TUTTI_SEGMENT_BYTES=many expect "TUTTI_SEGMENT_BYTES='many'" train --steps 1 --output-dir ""
# One rank gets another option. Each launcher passes the rank in its own variable.
if [ ${#launch[@]} != 0 ]; then
  # shellcheck disable=SC2016  # expanded by each rank
  launch+=(sh -c 'rank=${OMPI_COMM_WORLD_RANK:-${PMI_RANK:-0}}; program=$0; if [ "$rank" = 1 ]; then exec "$program" "$@" --global-batch-size 32; else exec "$program" "$@"; fi')
  expect "the options differ between ranks: --global-batch-size '32' here, --global-batch-size '64' on rank 0" train --steps 5 --output-dir ""
fi
echo "bad input: $passed passed, $failed failed"
[ $failed = 0 ]
