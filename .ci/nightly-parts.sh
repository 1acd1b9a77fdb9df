# shellcheck shell=bash
# The parts of .ci/nightly, and the paths that each one covers. Source this file from the repository root.
#
# A part's paths are the code that it is meant to check, and its own tests and scripts. They are not everything that it
# executes: most parts start the whole binary. The daily run of all parts finds what these lists miss.

# NAME-1, NAME-2 and so on divide one check between them.
# shellcheck disable=SC2034
parts=(rust-{1..4} run-keys-{1..4} examples-{1..2} python-{1..4} generated-{1..2} parity defects failover
  containers helm alone lowest-versions cuda candle systemd neon macos windows arm)

# paths_of PART: prints Git pathspecs, in which `*` also matches `/`.
paths_of() {
  local manifests=('*Cargo.toml' Cargo.lock)
  local protocol=({coordinator,peer,site,worker,proto}/src proto/starling crates/{identity,masks}/src)
  local product=({cli,gossip,privacy,pretrained}/src 'crates/*/src/*' "${protocol[@]}" Cargo.lock)
  local harness=(python/pyproject.toml python/tests/{conftest.py,nightly_tests.txt,harness,support})
  local numerics=(crates/{kernels,keystream})
  local platform=(crates/platform tests/platforms "${manifests[@]}")
  local installed=(python/starling 'python/tests/*/test_platforms.py' crates/sandbox/src)
  local paths
  case ${1%-[0-9]*} in
    rust) paths=('*.rs' '*/tests/fixtures/*' "${manifests[@]}" proto python/starling .config tests/{slow,requirements}.sh tests/cuda-emulator/device.h) ;;
    run-keys) paths=({cli,coordinator,peer,site,worker,gossip}/src crates/{spec,training}/src simulation/src python/tests/run_keys "${harness[@]}") ;;
    examples) paths=(python/{examples,starling,tests/examples} crates/bundle/src simulation/src "${harness[@]}") ;;
    python) paths=("${product[@]}" python ':!python/examples/research' ':!python/tests/examples' README.md docs/{examples,guides,tutorials} deploy/samples tests/cuda-emulator) ;;
    generated) paths=({cli,coordinator,peer,site,worker,gossip}/src crates/{algorithms,analyses,causes,data,masks,spec,summary,training}/src simulation/src python/tests/harness) ;;
    parity) paths=({cli,coordinator,peer,site,worker,gossip}/src crates/{analyses,causes,data,spec,summary,training}/src simulation/src proto/{src,starling} python/starling python/tests/{harness,evaluation/test_parity.py}) ;;
    defects) paths=(crates/{algorithms,analyses,data,summary,training}/src simulation/src 'python/tests/*/test_planted_defects.py' python/tests/harness/generated) ;;
    failover) paths=(coordinator/src worker/src/session crates/test-stores tests/soak{.py,_lib}) ;;
    containers) paths=(deploy/{Dockerfile,docker-compose.yml,apparmor,compose,helm,high-availability,peers,samples,test} .dockerignore cli/src/daemons coordinator/src/serve) ;;
    helm) paths=(deploy/helm deploy/test/{helm.sh,all-values.yaml} cli/src/daemons) ;;
    alone) paths=("${manifests[@]}" gossip/src privacy/src crates/{algorithms,kernels,keystream,masks,platform,spec}/src .ci/alone) ;;
    lowest-versions) paths=(python/{starling,pyproject.toml} 'python/tests/*/test_extras.py' .ci/lowest-versions) ;;
    cuda) paths=(pretrained crates/{starling-candle,transformer,kernels} Cargo.lock tests/cuda{,-toolkit}.sh) ;;
    candle) paths=(crates/starling-candle docs/tutorials/candle.md Cargo.toml tests/cuda-toolkit.sh python/tests/docs/test_tutorials.py) ;;
    systemd) paths=(deploy/systemd 'deploy/test/systemd*' crates/{platform,sandbox}/src cli/src/daemons) ;;
    neon) paths=("${numerics[@]}" tests/{neon.sh,platforms}) ;;
    macos) paths=("${platform[@]}" crates/sandbox "${numerics[@]}") ;;
    windows) paths=("${platform[@]}" "${installed[@]}") ;;
    arm) paths=("${platform[@]}" "${installed[@]}" "${numerics[@]}" crates/{algorithms,engine}/src) ;;
    *) echo "the part '$1' has no paths; add them to .ci/nightly-parts.sh" >&2; return 1 ;;
  esac
  printf '%s\n' "${paths[@]}" .ci/{nightly,nightly-parts.sh,toolchain.sh}
}
