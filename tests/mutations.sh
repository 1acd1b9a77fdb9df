#!/usr/bin/env bash
# Mutation tests: plants one defect at a time in a temporary copy of HEAD, and checks that the expected invariant or
# test catches it. Defects between a state machine and its driver need no source patch; run those with
# `cargo run -p starling-tests --example mutations`.
#
# Environment variables:
#   ONLY="silence|disk"    run only the mutants whose names match this regular expression
#   SEEDS=1500             number of fault schedules per mutant
#   FIT=1                  only check that every substitution still applies, without building
#   MUTATIONS_TARGET_DIR   build directory (default: target/mutations)
#
# Exits with 1 if a mutant survives, and with 2 if a substitution no longer applies or does not compile.
set -euo pipefail

root=$(git -C "$(dirname "$0")" rev-parse --show-toplevel)
copy=$(mktemp -d)/starling
export CARGO_TARGET_DIR=${MUTATIONS_TARGET_DIR:-$root/target/mutations}
git -C "$root" worktree add --quiet --detach "$copy" HEAD
trap 'git -C "$root" worktree remove --force "$copy"' EXIT
# Sets `filters`, which leaves out the tests whose requirement is missing. Python is looked up in the checkout.
cd "$root"
source tests/requirements.sh
cd "$copy"
survived=0

# Always build the whole workspace. A subset would enable different dependency features and force a rebuild.
soak() { timeout 900 "$CARGO_TARGET_DIR/debug/examples/soak" --seeds "${SEEDS:-1500}"; }
tests() { cargo test --quiet --workspace --lib -- --include-ignored "${filters[@]}" "$1"; }
processes() { cargo test --quiet --workspace --test "$1" -- --include-ignored "${filters[@]}" "$2"; }
# Runs secure rounds against a malicious coordinator.
liar() { processes schedules a_lying_coordinator; }

# mutant NAME FILES PERL-SUBSTITUTION EXPECTED [COMMAND...]
# Applies the substitution and runs COMMAND (default: soak), which must fail with output that matches EXPECTED.
mutant() {
    local name=$1 file=$2 change=$3 expected=$4 output files
    read -ra files <<<"$file"
    shift 4
    [[ $name =~ ${ONLY:-} ]] || return 0
    perl -0pi -e "$change" "${files[@]}"
    for file in "${files[@]}"; do
        if git diff --quiet -- "$file"; then
            echo "$name: the substitution no longer applies to $file" >&2
            exit 2
        fi
    done
    if [[ -n ${FIT:-} ]]; then
        git checkout --quiet -- .
        return
    fi
    if ! cargo build --quiet --workspace --example soak 2>build.log; then
        cat build.log >&2
        echo "$name: does not compile" >&2
        exit 2
    fi
    if output=$("${@:-soak}" 2>&1); then
        echo "SURVIVED  $name"
        survived=1
    elif grep -qE "$expected" <<<"$output"; then
        echo "caught    $name: $(grep -oE "$expected" <<<"$output" | head -1), $(grep -oE 'under [a-z]+, seed [0-9]+' <<<"$output" | head -1)"
    else
        echo "SURVIVED  $name: failed, but not by $expected"
        tail -20 <<<"$output"
        survived=1
    fi
    git checkout --quiet -- .
}

machine=coordinator/src/machine
mutant "a counted update is accepted again" $machine/open_round.rs \
    's/(Some\(MemberState::Counted\(_\)\) => UploadDecision::)Duplicate/$1Accept/' 'invariant: "(once|aggregate)"'
mutant "an old deadline closes a round that was opened again" $machine/mod.rs \
    's/self.now >= self.open.deadline_at/true/' 'invariant: "patient"'
mutant "a worker is asked again after its update was folded" $machine/lifecycle.rs \
    's/Some\(MemberState::Counted\(_\)\) => \{\}/Some(MemberState::Counted(_)) => self.attempts().assign(worker, out),/' \
    'invariant: "balance"'
mutant "everybody is told that it was counted" $machine/after_commit.rs \
    's/let included = matches!\(member, MemberState::Counted\(_\)\);/let included = true;/' \
    'invariant: "(confirmed|balance|nothing is lost)"'
mutant "substitutes are asked before the disk knows them" $machine/attempts.rs \
    's/(self.open.add_members\(substitutes\);\n)        out.push\(Action::Persist\);/$1/' 'invariant: "announced"'
mutant "a round is closed without those it counted" coordinator/src/aggregation/closing.rs \
    's/record.record_participants\(round, counted\);/record.record_participants(round, &[]);/' 'invariant: "(balance|nothing is lost)"'
mutant "a round is closed without its newcomers" coordinator/src/aggregation/closing.rs \
    's/server, &totals, facts\);/server, &totals, &RoundMetadata { population: facts.population_before, ..*facts });/' \
    'invariant: "balance"'
mutant "a client's round keeps the state that it began with" crates/training/src/prepare_upload.rs \
    's/payload: upload.clone\(\), read: upload, next \}/payload: upload.clone(), read: upload, next: state.clone() }/' 'invariant: "balance"'
mutant "a committed buffer is counted again" coordinator/src/store/record.rs \
    's/if committed \{/if false {/' 'invariant: "(counted|versions)"'
mutant "a deadline is not armed again" $machine/attempts.rs \
    's/(let stuck = self.stuck_among\(&members\);\n)        self.open.arm_deadline\([^;]*;\n/$1/' 'invariant: "armed"'
mutant "rejections are not counted" $machine/roster.rs 's/\*strikes \+= 1;/*strikes += 0;/' \
    'invariant: "quarantine"'
mutant "impossible evaluations are summed" $machine/evaluation.rs \
    's/if !shared.is_possible\(\) \{/if false {/' \
    'invariant: "evaluation"|overflow'
mutant "newcomers are no members" $machine/lifecycle.rs \
    's/self.roster.members.extend\(members\);/drop(members);/' \
    'invariant: "balance"'
mutant "a lost worker is called stuck" $machine/open_round.rs 's/&& roster.is_connected\(worker\)//' \
    'invariant: "stragglers"'
mutant "a lost worker is never given up" $machine/roster.rs \
    's/ConnectionState::Gone\);\n/ConnectionState::LostAt(0));\n/' 'invariant: "armed"'
mutant "client state follows any closure" site/src/client_state/mod.rs \
    's/if included \{/if included || round > 0 {/' 'invariant: "(confirmed|balance|nothing is lost)"'
mutant "an assignment does not confirm" site/src/client_state/mod.rs \
    's/Some\(pending.round\) == committed => self.promote\(pending\)/false => self.promote(pending)/' \
    'invariant: "nothing is lost"'
mutant "silence is not looked for" worker/src/session/link.rs \
    's/        self.arm\(TimerKind::Silence, now \+ silence, out\);\n//' 'invariant: "(bounded|answered)"'
mutant "what the disk did not take is believed" site/src/client_state/store.rs \
    's/self.records.remove\(run\);\n        \}\n        written/}\n        written/' \
    'a_failed_write_leaves_the_previous_state_in_effect' tests client_state
mutant "refusals end a run although somebody can be asked" $machine/lifecycle.rs \
    's/late.is_empty\(\) && substitutes.is_empty\(\) && self.open.shortfalls >= MAX_ATTEMPTS/late.is_empty() \&\& self.open.attempt >= MAX_ATTEMPTS/' \
    'declines_do_not_end_a_run_while_another_worker_is_available' tests machine
mutant "a worker in quarantine is waited for" $machine/lifecycle.rs \
    's/if self.awaits\(worker, self.round_of\(worker\)\) \{/if false {/' \
    'another_run_put_into_quarantine_is_not_waited_for' tests machine
mutant "releases that an older copy lacks are free" coordinator/src/store/rollback.rs \
    's/if heard <= committed.max\(noted\) \{/if heard > 0 {/' 'invariant: "kept"'
mutant "a database is trusted after a failed sync" coordinator/src/store/handle.rs \
    's/= if needs_copy /= if false /' \
    'the database is another file' processes all store::after_a_failed_sync

# The checks with which workers hide their updates from the coordinator. Each mutant disables one check, and the
# attack that it prevents must then succeed.
mutant "secure: a vote binds nobody" crates/masks/src/participant.rs \
    's/self.record.voted.is_some_and\(\|voted\| voted.excludes\(&commitment\)\)/false/' 'under again, .*"hidden"' liar
mutant "secure: two circles in one round" crates/masks/src/participant.rs \
    's/self.record.uploaded.is_some_and\(\|uploaded\| uploaded.excludes\(&commitment\)\)/false/g' \
    'under elsewhere, .*"hidden"' liar
mutant "secure: an earlier round after a later one" crates/masks/src/participant.rs \
    's/self.round > other.round \|\| //' 'under earlier, .*"hidden"' liar
mutant "secure: a round that is said to be closed binds nobody" crates/masks/src/participant.rs \
    's/let is_last = self.record.uploaded.is_some_and/let is_last = self.record.uploaded.take().is_some_and/' \
    'under elsewhere, .*"hidden"' liar
mutant "secure: a run that is said to be over binds nobody" site/src/secure/key_folder.rs \
    's/if before.history == history \{/if false {/' 'under (again|elsewhere), .*"hidden"' liar
mutant "secure: another history erases commitments" site/src/secure/key_folder.rs \
    's/other_histories.insert\(before.history, before.record\);//' 'under history, .*"hidden"' liar
mutant "secure: two uploads of one worker in a group of three" crates/masks/src/participant.rs \
    's/circle.members\(\).len\(\) == 3/false/' 'under three, .*"hidden"' liar
mutant "secure: what binds a worker is not written down" site/src/secure/rounds.rs \
    's/self.folder.store\(run, &stored\)\?;//' 'an_update_has_the_same_bytes_after_a_restart' tests secure
mutant "secure: two updates with the same masks" site/src/secure/rounds.rs \
    's/update == Some\(update\)/update.is_some()/' 'under twice, .*"hidden"' liar
mutant "secure: an update of another model" crates/masks/src/participant.rs \
    's/if seat.group.terms\(\).task != \*task \{/if false {/' 'under model, .*"hidden"' liar
mutant "secure: one circle for two models" crates/masks/src/masking_group.rs 's/\.bytes\(&terms.task\)//' \
    'under model, .*"hidden"' liar
mutant "secure: the same masks in each round" crates/masks/src/membership.rs 's/(pairwise_key\(other\)\?, "mask"), id/$1, &[]/' \
    'under none, .*"hidden"' liar
mutant "secure: sums of few updates" crates/masks/src/masking_group.rs 's/set.len\(\) < self.least/set.is_empty()/' \
    'under few, .*"hidden"' liar
mutant "secure: a circle smaller than its owner wants" crates/masks/src/participant.rs \
    's/if !is_large_enough[^{]*\{/if false {/' 'under pair, .*"hidden"' liar
mutant "secure: a set without somebody's neighbours" crates/masks/src/masking_group.rs \
    's/if 4 \* there < 3 \* self.sizes.degree/if false/' 'under cut, .*"hidden"' liar
mutant "secure: shares for few votes" crates/masks/src/helper.rs 's/if there < threshold/if there == 0/' \
    'under each, .*"hidden"' liar
mutant "secure: shares for forged votes" crates/masks/src/helper.rs 's/if !is_valid_vote\(/if false \&\& !is_valid_vote(/' \
    'under each, .*"hidden"' liar
mutant "secure: shares that no set needs" crates/masks/src/helper.rs 's/\|\(other, _\)\| !set.contains\(other\)/|_| true/' \
    'under none, .*"hidden"' liar
mutant "secure: a set of two uploads of one worker" crates/masks/src/masking_group.rs 's/\.bytes\(salt\)/.bytes(\&salt[..0])/' \
    'under twice, .*"hidden"' liar
mutant "secure: two sets for half of the helpers each" crates/masks/src/sizes.rs \
    's/usize::midpoint\(self.helpers, self.colluding\)/self.helpers \/ 2/' 'under halves, .*"hidden"' liar
mutant "secure: masks without the owners' secret" crates/masks/src/keys.rs 's/\.bytes\(&federation.0\)//' \
    'under invented, .*"hidden"' liar
mutant "secure: members whom no owner knows" crates/masks/src/participant.rs \
    's/None if self.is_closed => return Err[^\n]*\n//' 'under strangers, .*"hidden"' liar
mutant "secure: other members under known names" crates/masks/src/participant.rs \
    's/Some\(_\) => return Err\(ProtocolRefusal::OtherKey \{ worker \}\)/Some(_) => {}/' 'under doubles, .*"hidden"' liar
mutant "secure: mask keys that nobody signed" crates/masks/src/masking_group.rs 's/if !member.is_valid\(run\)/if false/' \
    'under forged, .*"hidden"' liar

# Data leaks at a site with a privacy budget. With each leak, two tables that differ in one cell must cause the worker
# to send different messages.
two_tables() { tests one_cell_changes_nothing; }
differs='left == right. failed: row'
admission=site/src/admission/mod.rs
jobs=worker/src/driver/jobs
mutant "leak: training without noise" $admission 's/require\(spec.charges_workers\(\),/require(true,/' "$differs" two_tables
mutant "leak: scores" $admission \
    's/(-> Result<AdmittedJob, JobRefusal> \{)/$1 if kind == JobKind::Evaluation { return Ok(AdmittedJob::default()); }/' \
    "$differs" two_tables
mutant "leak: statistics" "$admission site/src/data_description.rs" \
    's/(-> Result<AdmittedJob, JobRefusal> \{)/$1 if kind == JobKind::Schema { return Ok(AdmittedJob::default()); }/; s/!config.budgets.contains_key\(name\)/!name.is_empty()/' \
    "$differs" two_tables
mutant "leak: the table is read before admission" $jobs/mod.rs \
    's/(let ended = match self.gateway.admit\(run, \*round, spec, JobKind::Training\))/if let Err(ended) = self.trainer.load_data(run, spec, Split::Train).await { return decline(&mut self.line, run, *round, ended, cancel).await; } $1/' \
    "$differs" two_tables
mutant "leak: initial weights that depend on the records" "$admission crates/training/src/engine_trainer/mod.rs" \
    's/(-> Result<AdmittedJob, JobRefusal> \{)/$1 if kind == JobKind::InitialWeights { return Ok(AdmittedJob::default()); }/; s/initial: model.initial_weights\(spec.seed\)/initial: examples.class_histogram().into_iter().map(|n| n as f32).cycle().take(model.parameters()).collect()/' \
    "$differs" two_tables
mutant "leak: an unknown label fails the job" crates/training/src/dataset_cache/mod.rs \
    's/source.load_tolerant\(/source.load_for(/' "$differs" two_tables
mutant "leak: example and step counts in the header" crates/training/src/client_round.rs \
    's/if self.privacy.is_non_private\(\) =>/if true =>/' "$differs" two_tables
mutant "leak: a record without a finite gradient fails the job" crates/training/src/dp_sgd.rs \
    's/for one in group.chunks\(1\)/if !group.is_empty() { return Err(privacy_error("not finite")); } $&/' "$differs" two_tables
mutant "leak: diverged training fails the job" crates/training/src/upload_privacy/mod.rs \
    's/matches!\(self, Self::Noised\(..\) \| /matches!(self, /' "$differs" two_tables
# These two leaks have separate tests, because they depend on a single cell only through timing, or not at all.
mutant "leak: the text of a failure" site/src/gateway.rs 's/if self.hides_failures/if false/' \
    'the_same_sentence' tests every_failure_leaves
mutant "leak: step counts in progress reports" $jobs/mod.rs 's/hides_site_metrics\(\);/is_masked();/' \
    'counts_no_steps' tests progress_of_a_private_run

# The result of peers, on a simulated network.
lifecycle() { processes network "peers::lifecycle::$1"; }
peer=peer/src
mutant "peers: updates are not compared" $peer/step/mod.rs 's/let is_compared = /let is_compared = false \&\& /' \
    'Corrupt .* far from the answer' lifecycle a_corrupt_site
mutant "peers: a finished run writes its model again" $peer/final_model/mod.rs \
    's/Some\(result\) if had_header => result,/Some(result) if had_header => { host.settings.final_model.iter().for_each(|file| drop(std::fs::remove_file(file))); self.keep(result)? }/' \
    'written again' lifecycle successive
mutant "peers: an eviction refunds old values" gossip/src/machine/mod.rs 's/let drops_old_values = self.weighting.is_some\(\)/let drops_old_values = false/' \
    'Dies .* far from the answer' lifecycle eviction
mutant "peers: a stuck trainer is waited for" $peer/node.rs 's/self.machine.set_stuck\(is_stuck\);//' \
    'Stuck .* waited in vain' lifecycle a_stuck_trainer

# The peers' exact sums, under fault schedules.
sums() { processes schedules peer_sum; }
mutant "peers: a minority forms a view" gossip/src/sum/views.rs 's/2 \* roster.iter\(\)/3 * roster.iter()/' 'one_history: ' sums
mutant "peers: a view continues from an old state" gossip/src/sum/views.rs \
    's/Reverse\(state.map\(\|\(position, _\)\| position\)\)/Reverse(state.is_some())/' 'one_history: ' sums

# Analyses, relays, approvals and concurrent runs, on a simulated network.
workflow() { processes network "workflows::$1"; }
hangs='did not finish after the last fault'
joining=coordinator/src/run/joining
mutant "a reconnected site gets no masking group" "$joining/mod.rs coordinator/src/run/rounds/secure.rs" \
    's/self.groups_sent.remove\(&worker\);//; s/if let Some\(group\) = self.masking_group\(\)(?= \{\s+self.groups_sent)/$&.filter(|group| self.groups_sent.get(worker) != Some(&group.terms().round))/' \
    "$hangs" workflow a_masked_analysis
mutant "a private answer is computed again" $jobs/round.rs \
    's/Offer\(pending\) => pending,\s+NextStep::Train\(_\) =>/Offer(_) | NextStep::Train(_) =>/' \
    'charged again' workflow a_private_analysis
mutant "a relay assigns a worker only once" coordinator/src/relay/members.rs 's/(session < \*at,\s+)_ => false/$1other => other.is_some()/' \
    "$hangs" workflow a_relay
mutant "the end of one run drops the jobs of all" worker/src/session/scheduler.rs 's/\(cancelled && work.evaluates\(run\)\)/over/' \
    "$hangs" workflow concurrent_runs
mutant "a returning site's approval is ignored" $joining/approvals.rs 's/(or_default\(\))\.is_away = false/$1/' "$hangs" workflow approvals
mutant "a run starts after the first confirmation" $joining/confirmation.rs 's/pending.is_empty\(\) \|\| \(is_overdue/confirmed > 0 || $&/' \
    'charged without a result' workflow no_site_is_charged
mutant "the end of an old session removes the new one" coordinator/src/fleet/mod.rs 's/(take_if\(\|session\| session.number) == number/$1 >= number/' \
    "$hangs" workflow a_worker_that_reconnects

exit $survived
