#!/bin/bash
# Runs a sweep on a Slurm cluster: sbatch sweep.sbatch RUN.toml --out DIR
# DIR must be on a shared file system. Each array task claims trials until none are left. If a node fails, another task
# resumes its trial.
#SBATCH --job-name=starling-sweep
#SBATCH --array=1-8
#SBATCH --cpus-per-task=4
#SBATCH --time=4:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=starling-sweep-%a.log
# Slurm sends SIGTERM 60 s before the time limit. The sweep then stops after its current round, and the job is requeued.
#SBATCH --signal=B:TERM@60
set -eu
starling simulate "$@" --threads "${SLURM_CPUS_PER_TASK:-1}" &
sweep=$!
trap 'kill "$sweep"; wait "$sweep" || true; scontrol requeue "$SLURM_JOB_ID"; exit 0' TERM
wait "$sweep"
