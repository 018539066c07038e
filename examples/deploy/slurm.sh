#!/bin/sh
# A site of a star as a job: sbatch slurm.sh
# It only dials out, so any node may run it. Submit it in a folder that all nodes share, which keeps the site's state.
#SBATCH --job-name=p2pfl
#SBATCH --ntasks=1
#SBATCH --time=4:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@120

# Slurm itself requeues a job that is pre-empted or loses its node, but none that reaches its time limit.
requeue() {
    scontrol requeue "$SLURM_JOB_ID"
    exit 75
}
trap requeue USR1

export PYTHONUNBUFFERED=1
# In the background, because the shell runs a trap only between commands, or during `wait`.
srun p2pfl node train.py --course star.toml --peers hub.example:7700 --network-key network.key --name north \
    --log json --metrics-listen :9400 &
wait $!
code=$?
if [ $code = 75 ]; then requeue; fi
exit $code
