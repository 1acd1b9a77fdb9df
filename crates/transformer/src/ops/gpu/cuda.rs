//! Compiles the kernels with NVRTC, and runs them and cuBLAS through cudarc on the stream of candle's CUDA device.

use super::{BLOCK_THREADS, GpuKernels, Launch, Launcher, source};
use crate::{
    Precision,
    ops::{Backend, Composed, GpuProperties},
};
use candle_core::{
    CudaDevice, DType, Device, Error, Result, Shape, Storage, Tensor,
    cuda::{
        self, CudaStorageSlice, WrapErr,
        cudarc::{
            cublas::{self, sys as blas},
            driver::{
                CudaModule, CudaStream, DevicePtr, LaunchConfig, PushKernelArg,
                result::{device::get_mem_pool, mem_pool},
                sys::CUmemPool_attribute,
            },
            nvrtc,
        },
    },
};
use platform::sync::lock;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// Returns the process's one handle of GPU `index`. Creating its context is slow, and each check of memory needs it.
pub(super) fn open_device(index: usize) -> crate::Result<Device> {
    static OPENED: Mutex<BTreeMap<usize, Device>> = Mutex::new(BTreeMap::new());
    let mut opened = lock(&OPENED);
    if let Some(device) = opened.get(&index) {
        return Ok(device.clone());
    }
    let device = create_device(index).map_err(|error| {
        crate::Error::Device(format!("cannot open GPU {index}: {error}; check `nvidia-smi`, or use the CPU"))
    })?;
    opened.insert(index, device.clone());
    Ok(device)
}

#[allow(unsafe_code, reason = "cudarc has no safe form of these settings")]
fn create_device(index: usize) -> Result<Device> {
    let device = Device::new_cuda_with_stream(index)?;
    let gpu = device.as_cuda_device()?;
    let context = gpu.cuda_stream().context().clone();
    // SAFETY: all work goes to the device's one stream, which orders it. The handles are valid, and the threshold is
    // a `u64`.
    unsafe {
        gpu.disable_event_tracking();
        // Otherwise cuBLAS may add partial sums in bf16.
        let mode = blas::cublasMath_t::CUBLAS_MATH_DISALLOW_REDUCED_PRECISION_REDUCTION;
        blas::cublasSetMathMode(*gpu.cublas_handle().handle(), mode).result().w()?;
        if context.has_async_alloc() {
            // By default the pool releases its free memory at each synchronisation, and every step maps it again.
            let (pool, mut kept_bytes) = (get_mem_pool(context.cu_device()).w()?, u64::MAX);
            let threshold = CUmemPool_attribute::CU_MEMPOOL_ATTR_RELEASE_THRESHOLD;
            mem_pool::set_attribute(pool, threshold, (&raw mut kept_bytes).cast()).w()?;
        }
    }
    Ok(device)
}

/// Returns the GPU's free memory, including what the pool has kept from an earlier model.
#[allow(unsafe_code, reason = "cudarc has no safe form of this call")]
fn free_bytes(stream: &CudaStream) -> Result<u64> {
    stream.synchronize().w()?;
    if stream.context().has_async_alloc() {
        // SAFETY: the device is valid, and only unused memory is released.
        unsafe { mem_pool::trim_to(get_mem_pool(stream.context().cu_device()).w()?, 0) }.w()?;
    }
    Ok(stream.context().mem_get_info().w()?.0 as u64)
}

pub(crate) fn properties(index: usize) -> crate::Result<GpuProperties> {
    let device = open_device(index)?;
    let stream = device.as_cuda_device()?.cuda_stream();
    launch_test_kernels(&device, DType::F32).map_err(|error| {
        crate::Error::Device(format!(
            "GPU {index} cannot run this binary's kernels: {error}; update the driver, or build the binary with a CUDA \
             toolkit that is no newer than the driver and with this GPU's `CUDA_COMPUTE_CAP`"
        ))
    })?;
    let (major, _) = stream.context().compute_capability().w()?;
    Ok(GpuProperties {
        has_tf32: major >= 8,
        // candle has no kernels for bf16 if it was built for an older GPU.
        has_bf16: major >= 8 && launch_test_kernels(&device, DType::BF16).is_ok(),
        free_bytes: free_bytes(&stream)?,
    })
}

/// Runs one of candle's kernels and one of cuBLAS. A driver rejects code from a newer toolkit only when it is loaded.
fn launch_test_kernels(device: &Device, dtype: DType) -> Result<()> {
    let matrix = Tensor::new(&[[1_f32]], device)?.to_dtype(dtype)?.affine(2.0, 1.0)?;
    let product = matrix.matmul(&matrix)?.to_dtype(DType::F32)?.to_vec2::<f32>()?;
    if product == [[9.0]] {
        Ok(())
    } else {
        Err(Error::msg(format!("a test computed {product:?} instead of 9")))
    }
}

/// Opens GPU `index`. Kernels that cannot be compiled or fail their check are replaced, with a warning.
pub(in crate::ops) fn open(index: usize, precision: Precision, is_composed: bool) -> crate::Result<Backend> {
    let (device, dtype) = (open_device(index)?, precision.dtype());
    let mut backend = Backend::new(device.clone(), dtype, Box::new(Composed));
    // An earlier model may have chosen TF32, which is too coarse for the check of the kernels.
    cuda::set_gemm_reduced_precision_f32(false);
    if !is_composed {
        match CudaLauncher::new(device.as_cuda_device()?, dtype) {
            Ok(launcher) => {
                backend = Backend::checked(device, dtype, Box::new(GpuKernels::new(launcher, dtype)))?;
            }
            Err(error) => backend.warnings.push(format!(
                "the fused CUDA kernels could not be loaded ({error}); using the slower composed forms"
            )),
        }
    }
    cuda::set_gemm_reduced_precision_f32(precision == Precision::Tf32);
    Ok(backend)
}

#[derive(Debug, Clone)]
pub(super) struct CudaLauncher {
    device: CudaDevice,
    stream: Arc<CudaStream>,
    module: Arc<CudaModule>,
}

impl CudaLauncher {
    pub(super) fn new(device: &CudaDevice, dtype: DType) -> Result<Self> {
        let stream = device.cuda_stream();
        let (major, minor) = stream.context().compute_capability().w()?;
        let options = vec!["--std=c++17".to_owned(), format!("--gpu-architecture=compute_{major}{minor}")];
        let options = nvrtc::CompileOptions { options, ..Default::default() };
        let ptx = nvrtc::compile_ptx_with_opts(source(dtype), options).w()?;
        Ok(Self { device: device.clone(), module: stream.context().load_module(ptx).w()?, stream })
    }

    /// Returns the address of a contiguous tensor. It is valid for work that is queued while the tensor exists.
    fn address(&self, tensor: &Tensor) -> Result<u64> {
        let (storage, layout) = tensor.storage_and_layout();
        let (Storage::Cuda(storage), true) = (&*storage, layout.is_contiguous()) else {
            return Err(Error::msg("a CUDA kernel needs contiguous tensors on the GPU"));
        };
        let base = match &storage.slice {
            CudaStorageSlice::U32(slice) => slice.device_ptr(&self.stream).0,
            CudaStorageSlice::BF16(slice) => slice.device_ptr(&self.stream).0,
            CudaStorageSlice::F32(slice) => slice.device_ptr(&self.stream).0,
            _ => return Err(Error::msg(format!("no CUDA kernel reads {:?}", tensor.dtype()))),
        };
        Ok(base + (layout.start_offset() * tensor.dtype().size_in_bytes()) as u64)
    }

    /// Returns an operand's address, whether it is stored transposed, and the length of a stored row.
    fn operand(&self, x: &Tensor) -> Result<(u64, blas::cublasOperation_t, i32)> {
        let (stored, operation) = if x.is_contiguous() {
            (x.clone(), blas::cublasOperation_t::CUBLAS_OP_N)
        } else {
            (x.t()?, blas::cublasOperation_t::CUBLAS_OP_T)
        };
        Ok((self.address(&stored)?, operation, stored.dim(stored.rank() - 1)? as i32))
    }
}

fn blas_type(dtype: DType) -> blas::cudaDataType {
    if dtype == DType::BF16 { blas::cudaDataType::CUDA_R_16BF } else { blas::cudaDataType::CUDA_R_32F }
}

#[allow(unsafe_code, reason = "uninitialised memory, kernel launches and cuBLAS are unsafe")]
impl Launcher for CudaLauncher {
    fn allocate(&self, shape: &Shape, dtype: DType) -> Result<Tensor> {
        // SAFETY: all bits are valid floats, and callers write every element first.
        unsafe { Tensor::empty(shape, dtype, &Device::Cuda(self.device.clone())) }
    }

    fn launch(&self, launch: &Launch<'_>) -> Result<()> {
        let tensors = launch.inputs.iter().chain(launch.outputs);
        let addresses = tensors.map(|tensor| self.address(tensor)).collect::<Result<Vec<_>>>()?;
        let (function, (blocks, words)) =
            (self.module.load_function(launch.kernel).w()?, launch.blocks_and_words()?);
        let mut builder = self.stream.launch_builder(&function);
        for address in &addresses {
            builder.arg(address);
        }
        for word in &words {
            builder.arg(word);
        }
        let block_dim = (BLOCK_THREADS as u32, 1, 1);
        // SAFETY: `GpuKernels` lists the arguments in the order of the kernel's parameters, and derives all
        // sizes from the tensors' shapes. Labels were validated against the number of classes.
        unsafe { builder.launch(LaunchConfig { grid_dim: (blocks, 1, 1), block_dim, shared_mem_bytes: 0 }) }
            .w()?;
        Ok(())
    }

    fn multiply(&self, a: &Tensor, b: &Tensor, scale: f32, dtype: DType) -> Result<Tensor> {
        let (batch, m, k, n) = match (a.dims(), b.dims()) {
            ([batch @ .., m, k], [others @ .., depth, n])
                if (batch, k, a.dtype()) == (others, depth, b.dtype()) =>
            {
                (batch, *m, *k, *n)
            }
            _ => return Err(Error::msg(format!("cannot multiply {:?} by {:?}", a.dims(), b.dims()))),
        };
        let product = self.allocate(&[batch, &[m, n]].concat().into(), dtype)?;
        let ((left, left_operation, left_row), (right, right_operation, right_row)) =
            (self.operand(a)?, self.operand(b)?);
        let compute = if a.dtype() == DType::F32 && cuda::gemm_reduced_precision_f32() {
            blas::cublasComputeType_t::CUBLAS_COMPUTE_32F_FAST_TF32
        } else {
            blas::cublasComputeType_t::CUBLAS_COMPUTE_32F
        };
        let (operands, zero) = (blas_type(a.dtype()), 0_f32);
        // cuBLAS is column-major, so it computes the transpose of the product from swapped operands.
        // SAFETY: the sizes and strides are those of the three contiguous tensors.
        unsafe {
            cublas::result::gemm_strided_batched_ex(
                *self.device.cublas_handle().handle(),
                right_operation,
                left_operation,
                n as i32,
                m as i32,
                k as i32,
                (&raw const scale).cast(),
                right as _,
                operands,
                right_row,
                (k * n) as i64,
                left as _,
                operands,
                left_row,
                (m * k) as i64,
                (&raw const zero).cast(),
                self.address(&product)? as _,
                blas_type(dtype),
                n as i32,
                (m * n) as i64,
                batch.iter().product::<usize>() as i32,
                compute,
                blas::cublasGemmAlgo_t::CUBLAS_GEMM_DEFAULT,
            )
        }
        .w()?;
        Ok(product)
    }
}
