# An override for docker-compose.yml that lets the workers use this machine's GPUs. Needs the NVIDIA Container Toolkit.
#   docker compose -f deploy/docker-compose.yml -f deploy/compose/gpu.yml up -d --build
# To list the devices that a worker sees:
#   docker compose -f deploy/docker-compose.yml exec worker starling worker devices
services:
  authority:
    build:
      args:
        # The base image must provide NVRTC and cuBLAS, from CUDA 12 or 13.
        BASE: nvidia/cuda:12.8.1-runtime-ubuntu24.04

  worker:
    deploy:
      resources:
        reservations:
          devices: [{ driver: nvidia, count: all, capabilities: [gpu] }]
