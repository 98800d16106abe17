//! The program of a keeper, which waits for ever.
//!
//! It must run in any image, also in one without a shell or a C library. So it is a static executable with a single system call.

/// The path of the program in a keeper.
pub(super) const PATH: &str = "/arpanet2-keeper";

/// The ELF number of the processor, and the code.
#[cfg(target_arch = "x86_64")]
const MACHINE: Option<(u16, &[u8])> = Some((
    62,
    &[
        0xb8, 0x22, 0x00, 0x00, 0x00, // mov eax, SYS_pause
        0x0f, 0x05, // syscall
        0xeb, 0xf7, // jmp to the start
    ],
));
#[cfg(target_arch = "aarch64")]
const MACHINE: Option<(u16, &[u8])> = Some((
    183,
    &[
        0x00, 0x00, 0x80, 0xd2, // mov x0, 0
        0x01, 0x00, 0x80, 0xd2, // mov x1, 0
        0x02, 0x00, 0x80, 0xd2, // mov x2, 0
        0x03, 0x00, 0x80, 0xd2, // mov x3, 0
        0x28, 0x09, 0x80, 0xd2, // mov x8, SYS_ppoll
        0x01, 0x00, 0x00, 0xd4, // svc 0
        0xfa, 0xff, 0xff, 0x17, // b to the start
    ],
));
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const MACHINE: Option<(u16, &[u8])> = None;

const LOAD_ADDRESS: u64 = 0x40_0000;
const FILE_HEADER_BYTES: u16 = 64;
const SEGMENT_HEADER_BYTES: u16 = 56;

/// Returns an ELF file with one segment, see elf(5), or `None` on a processor for which there is none.
pub(super) fn executable() -> Option<Vec<u8>> {
    let (machine, code) = MACHINE?;
    let header_bytes = u64::from(FILE_HEADER_BYTES + SEGMENT_HEADER_BYTES);
    let file_bytes = header_bytes + code.len() as u64;
    let fields: [&[u8]; 20] = [
        b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0", // 64 bits, little-endian
        &2_u16.to_le_bytes(),                     // e_type: ET_EXEC
        &machine.to_le_bytes(),                   // e_machine
        &1_u32.to_le_bytes(),                     // e_version
        &(LOAD_ADDRESS + header_bytes).to_le_bytes(), // e_entry
        &u64::from(FILE_HEADER_BYTES).to_le_bytes(), // e_phoff
        &[0; 12],                                 // e_shoff, e_flags
        &FILE_HEADER_BYTES.to_le_bytes(),         // e_ehsize
        &SEGMENT_HEADER_BYTES.to_le_bytes(),      // e_phentsize
        &1_u16.to_le_bytes(),                     // e_phnum
        &[0; 6],                                  // no sections
        &1_u32.to_le_bytes(),                     // p_type: PT_LOAD
        &5_u32.to_le_bytes(),                     // p_flags: PF_R | PF_X
        &0_u64.to_le_bytes(),                     // p_offset
        &LOAD_ADDRESS.to_le_bytes(),              // p_vaddr
        &LOAD_ADDRESS.to_le_bytes(),              // p_paddr
        &file_bytes.to_le_bytes(),                // p_filesz
        &file_bytes.to_le_bytes(),                // p_memsz
        &0x1_0000_u64.to_le_bytes(),              // p_align: the largest page size
        code,
    ];
    Some(fields.concat())
}

/// Returns a tar archive with the program at [`PATH`].
pub(super) fn archive() -> Option<Vec<u8>> {
    let (program, mut header) = (executable()?, tar::Header::new_ustar());
    header.set_size(program.len() as u64);
    header.set_mode(0o555);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    let mut builder = tar::Builder::new(Vec::new());
    let name = PATH.trim_start_matches('/');
    builder.append_data(&mut header, name, &program[..]).ok()?;
    builder.into_inner().ok()
}
