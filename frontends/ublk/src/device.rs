//! The life cycle of a ublk device, through `libublk`, in the order of the kernel's `Documentation/block/ublk.rst`.
//!
//! The main thread sends the control commands: ADD_DEV, SET_PARAMS, START_DEV, and finally STOP_DEV and DEL_DEV. The
//! queue has its own thread and ring. It fetches every tag before START_DEV returns, and keeps serving during STOP_DEV,
//! which drains the IO. No optional driver feature is used, so the driver copies data to and from one buffer per tag.

use std::{
    io,
    os::fd::{AsRawFd, RawFd},
    process,
    sync::Arc,
};

use libublk::{
    BufDesc, BufDescList, UblkError, UblkFlags, UblkIORes,
    ctrl::{UblkCtrl, UblkCtrlBuilder},
    helpers::IoBuf,
    io::{UblkDev, UblkIOCtx, UblkQueue},
    sys,
};
use pflex::Volume;
use pflex_common::shutdown::Shutdown;
use pflex_sdc::block::ExportInfo;

use crate::{Descriptor, KernelQueue, Pending, Tag, request, serve};

/// The queue depth. Times [`BUFFER_BYTES`] this is 64 MiB, so the client library's queue is never full.
const DEPTH: u16 = 64;
/// The size of the data buffer of each ublk request slot (tag): one chunk.
const BUFFER_BYTES: u32 = 1 << 20;
/// The largest discard or write-zeroes request: 128 MiB, so that it is quick even if the zeros are really written.
const MAX_ZERO_SECTORS: u32 = 1 << 18;

const _: () = {
    assert!(request::READ == sys::UBLK_IO_OP_READ && request::WRITE == sys::UBLK_IO_OP_WRITE);
    assert!(request::FLUSH == sys::UBLK_IO_OP_FLUSH && request::DISCARD == sys::UBLK_IO_OP_DISCARD);
    assert!(request::WRITE_ZEROES == sys::UBLK_IO_OP_WRITE_ZEROES);
    assert!(request::FUA == sys::UBLK_IO_F_FUA && request::NO_UNMAP == sys::UBLK_IO_F_NOUNMAP);
};

/// Adds a device, prints its path, and serves it until `shutdown` or until another process stops it.
///
/// # Errors
/// When the driver refuses the device.
pub fn run(volume: Arc<Volume<Pending>>, shutdown: Shutdown) -> io::Result<()> {
    // The ublk device gets one queue, because the client's IO engine runs on one thread at a time.
    let builder = UblkCtrlBuilder::default().name("pflex").nr_queues(1).depth(DEPTH).io_buf_bytes(BUFFER_BYTES);
    let control = builder.dev_flags(UblkFlags::UBLK_DEV_F_ADD_DEV).build().map_err(io_error)?;
    let (info, stopped) = (volume.info().clone(), shutdown.clone());
    let describe = |device: &mut UblkDev| {
        set_parameters(device, &info);
        Ok(())
    };
    let run_queue = move |id: u16, device: &UblkDev| {
        let _wakes_main_thread = stopped.drop_guard();
        let mut ring = Ring::fetch_all(id, device).unwrap_or_else(|error| give_up(&error));
        serve(&mut ring, &volume).unwrap_or_else(|error| give_up(&error));
    };
    let wait_and_stop = move |control: &UblkCtrl| {
        println!("{}", control.get_bdev_path());
        futures::executor::block_on(shutdown.cancelled());
        if let Err(error) = control.kill_dev() {
            tracing::warn!(error = %io_error(error), "cannot stop the ublk device");
        }
    };
    control.run_target(describe, run_queue, wait_and_stop).map(drop).map_err(io_error)
}

/// Exits the process, which makes the driver fail the IO. START_DEV and STOP_DEV would wait forever for a failed queue.
fn give_up(error: &io::Error) -> ! {
    eprintln!("error: the ublk queue failed: {error}");
    process::exit(1)
}

fn set_parameters(device: &mut UblkDev, info: &ExportInfo) {
    // The ublk device has logical blocks of 512 bytes and physical blocks of 4 KiB.
    device.set_default_params(info.size.0);
    let parameters = &mut device.tgt.params;
    if info.read_only {
        parameters.basic.attrs = sys::UBLK_ATTR_READ_ONLY;
        return;
    }
    // Without these the kernel sends no flush and no FUA. Any volume may move to a writeback pool while it is in use.
    parameters.basic.attrs = sys::UBLK_ATTR_VOLATILE_CACHE | sys::UBLK_ATTR_FUA;
    parameters.types |= sys::UBLK_PARAM_TYPE_DISCARD;
    parameters.discard = sys::ublk_param_discard {
        discard_granularity: 4096,
        max_discard_sectors: MAX_ZERO_SECTORS,
        max_write_zeroes_sectors: MAX_ZERO_SECTORS,
        // A ublk request can carry only one discard range.
        max_discard_segments: 1,
        ..Default::default()
    };
}

struct Ring<'a> {
    queue: UblkQueue<'a>,
    buffers: Vec<IoBuf<u8>>,
}

impl<'a> Ring<'a> {
    fn fetch_all(id: u16, device: &'a UblkDev) -> io::Result<Self> {
        let mut buffers = device.alloc_queue_io_bufs();
        buffers.iter_mut().for_each(IoBuf::zero_buf);
        let queue = UblkQueue::new(id, device).map_err(io_error)?;
        let queue = queue.submit_fetch_commands_unified(BufDescList::Slices(Some(&buffers))).map_err(io_error)?;
        Ok(Self { queue, buffers })
    }
}

impl AsRawFd for Ring<'_> {
    fn as_raw_fd(&self) -> RawFd {
        libublk::with_task_io_ring(|ring| ring.as_raw_fd())
    }
}

impl KernelQueue for Ring<'_> {
    fn exchange(&mut self) -> io::Result<Option<Vec<(Tag, Descriptor)>>> {
        let mut fetched = Vec::new();
        let reaped = self.queue.flush_and_wake_io_tasks(|data, entry, _last| fetched.push((data, entry.result())), 0);
        reaped.map_err(io_error)?;
        if self.queue.is_stopping() {
            return Ok(None);
        }
        let requests = fetched.into_iter().map(|(user_data, result)| {
            if result != sys::UBLK_IO_RES_OK as i32 {
                return Err(io::Error::from_raw_os_error(-result));
            }
            let tag = UblkIOCtx::user_data_to_tag(user_data) as u16;
            let raw = self.queue.get_iod(tag);
            Ok((
                Tag(tag),
                Descriptor { op_flags: raw.op_flags, sectors: raw.nr_sectors, start_sector: raw.start_sector },
            ))
        });
        requests.collect::<io::Result<_>>().map(Some)
    }

    fn buffer(&mut self, tag: Tag) -> &mut [u8] {
        self.buffers[usize::from(tag.0)].as_mut_slice()
    }

    fn commit(&mut self, tag: Tag, result: i32) -> io::Result<()> {
        let buffer = BufDesc::Slice(self.buffers[usize::from(tag.0)].as_slice());
        self.queue.complete_io_cmd_unified(tag.0, buffer, Ok(UblkIORes::Result(result))).map_err(io_error)
    }
}

/// Converts a `libublk` error, keeping the errno that its own messages leave out.
fn io_error(error: UblkError) -> io::Error {
    match error {
        UblkError::IOError(error) => error,
        UblkError::UringIOError(errno) | UblkError::OtherError(errno) => io::Error::from_raw_os_error(errno.abs()),
        other => io::Error::other(other.to_string()),
    }
}
