#!/usr/bin/perl -T
# The life of disks on one node.
use strict;
use warnings;

use File::Basename qw(dirname);
use POSIX          qw(_exit);
use Scalar::Util   qw(tainted);
use Test::More;

use lib dirname(__FILE__) =~ /(.*)/ && "$1/lib";
use Story;

my ($node) = start();
my $MIB = 1 << 20;

sub alloc {
    my ($vmid, $name, $kib) = @_;
    return $node->call(vdisk_alloc => 'pve', $vmid, 'raw', $name, $kib // 4096);
}

# A disk with a letter in its first block. It stays active, as after most tasks of Proxmox.
sub stamped {
    my ($vmid, $letter) = @_;
    my $volid = alloc($vmid);
    guest($node, "qemu-server/$vmid", "scsi0: $volid,size=4M");
    write_stamp(hold($node, $volid), $letter) or die "cannot write to $volid: $!\n";
    return $volid;
}

sub features {
    my ($volid, $snapname) = @_;
    my @all = qw(clone copy rename replicate snapshot sparseinit template);
    return join q{ }, grep { $node->call(volume_has_feature => $_, $volid, $snapname) } @all;
}

sub free_all {
    my @volids = @_;
    $node->call(vdisk_free => $_) for @volids;
    return is_deeply [volume_names(), attached($node)], [[], {}], 'freeing leaves no volume, snapshot or device';
}

sub run {
    my @command = @_;
    return system(@command) == 0 || die "@command failed\n";
}

subtest 'allocation' => sub {
    my @special = map { "vm-100-$_" } qw(cloudinit fleece-0 state-Before_upgrade-2 state-suspend-2026-03-01);
    is_deeply [map { alloc(100, $_) } @special], [map { "pve:$_" } @special], 'cloud-init, fleecing and saved state';
    is alloc(100, undef, 527.5), 'pve:vm-100-disk-0', 'the first free name';
    is_deeply [($node->call(volume_size_info => 'pve:vm-100-disk-0'))[0, 1]], [528 * 1024, 'raw'],
        'a size in sectors is rounded up';
    like error_of(sub { alloc(100, 'vm-100-cloudinit') }), qr/already in use/, 'a name that is taken';
    like error_of(sub { alloc(100, 'vm-101-disk-0') }),    qr/illegal name/,   "another guest's name";
    like error_of(sub { $node->call(vdisk_alloc => 'pve', 100, 'qcow2', undef, 4096) }), qr/format/, 'another format';
    like error_of(sub { $node->call(volume_size_info => 'pve:vm-9-cloudinit') }), qr/no volume/,     'a missing disk';

    my @children = map {
        fork || _exit(error_of(sub { alloc(100) }) ne 'no error')
    } 1 .. 3;
    is_deeply [map { waitpid($_, 0) && $? } @children], [0, 0, 0], 'in parallel';
    free_all(map { "pve:$_" } @special, map { "vm-100-disk-$_" } 0 .. 3);
    like log_of(sub { $node->call(vdisk_free => 'pve:vm-100-disk-0') }), qr/no volume/, 'freeing again only says so';
};

subtest 'a running guest' => sub {
    my $volid  = stamped(101, 'a');
    my $device = hold($node, $volid);
    my ($path, @owner) = $node->call(path => $volid);
    ok -b $path, 'has a block device';
    is_deeply \@owner, [101, 'images'], 'and owns it';
    is $node->call(map_volume => $volid), $path, 'which also holds TPM state';
    if (PVE::Storage->can('qemu_blockdev_options')) {
        is $node->call(qemu_blockdev_options => $volid, '10.0', {})->{driver}, 'host_device', 'for QEMU';
    }

    my @results = map { $node->call($_ => $volid) } qw(path parse_volname volume_size_info);
    push @results, map { values %$_ } @{ $node->call(volume_list => 'pve') };
    is_deeply [grep { tainted($_) } @results], [], 'Proxmox may pass what it is told to other programs';

    $node->call(volume_resize => $volid, 8 * $MIB, 1);
    is size_of($device), 8 * $MIB, 'the open device has grown when resize returns';
    isnt error_of(sub { $node->call(volume_resize => $volid, $MIB, 1) }), 'no error', 'it does not shrink';
    is scalar $node->call(volume_size_info => $volid),                    8 * $MIB,   'its size';

    like log_of(sub { $node->call(deactivate_volumes => [$volid]) }), qr/is open in/, 'deactivation leaves it alone';
    like error_of(sub { $node->call(vdisk_free    => $volid) }),      qr/is open in/, 'it is not freed';
    like error_of(sub { $node->call(rename_volume => $volid, 102) }), qr/is open in/, 'or renamed';
    ok write_stamp($device, 'b'), 'the guest still writes';
    close $device;
    $node->call(unmap_volume => $volid) for 1, 2;
    is_deeply [attached($node), pflex(qw(volume show pve.vm-101-disk-0))->{mapped_to}], [{}, []], 'deactivated';

    is stamp_of($node, $volid),                   'b',                 'the data stays';
    is $node->call(rename_volume => $volid, 102), 'pve:vm-102-disk-0', 'a rename to another guest';
    is $node->call(rename_volume => 'pve:vm-102-disk-0', undef, 'vm-102-data'), 'pve:vm-102-data', 'and to a name';
    is stamp_of($node, 'pve:vm-102-data'),                                      'b',               'keeps the data';
    free_all('pve:vm-102-data');
};

subtest 'snapshots' => sub {
    my $volid  = stamped(103, 'a');
    my $device = hold($node, $volid);
    is_deeply [features($volid), features($volid, 'one')],
        ['copy rename snapshot sparseinit template', 'clone copy snapshot'],
        'features';
    $node->call(volume_snapshot => $volid, 'one');
    write_stamp($device, 'b');
    $node->call(volume_snapshot => $volid, '__migration__');
    write_stamp($device, 'c');
    is_deeply [map { stamp_of($node, $volid, $_) } 'one', '__migration__', undef], [qw(a b c)], 'devices of snapshots';
    like error_of(sub { $node->call(volume_snapshot_rollback => $volid, 'one') }), qr/is open in/, 'no rollback in use';
    like error_of(sub { $node->call(volume_rollback_is_possible => $volid, 'two') }), qr/does not exist/,
        'or to nothing';
    close $device;

    $node->call(volume_snapshot_rollback => $volid, 'one');
    is stamp_of($node, $volid), 'a', 'a rollback past a newer snapshot';
    my $clone = $node->call(vdisk_clone => $volid, 104, '__migration__');
    $node->call(volume_snapshot_delete => $volid, '__migration__');
    is_deeply volume_names(), [qw(pve.vm-103-disk-0 pve.vm-103-disk-0@one pve.vm-104-disk-0)], 'no safety snapshot';
    $node->call(vdisk_free => $volid);
    is stamp_of($node, $clone), 'b', 'a clone outlives its snapshot';
    free_all($clone);
};

subtest 'a container is backed up from a snapshot while it runs' => sub {
    my $volid = alloc(200, undef, 16 * 1024);
    guest($node, 'lxc/200', "rootfs: $volid,size=16M");
    my ($root, $backup) = map { state_dir() . "/$_" } qw(root backup);
    my $path = $node->call(map_volume => $volid);
    run('mkfs.ext4', '-q', $path);
    mount($path, $root, 'rw');
    PVE::Tools::file_set_contents("$root/file", "before\n");
    ok $node->call(volume_snapshot_needs_fsfreeze => $volid), 'Proxmox freezes its file system';
    run('mount', '-o', 'remount,ro', $root);
    $node->call(volume_snapshot => $volid, 'vzdump');
    run('mount', '-o', 'remount,rw', $root);
    PVE::Tools::file_set_contents("$root/file", "after\n");

    mount(scalar $node->call(map_volume => $volid, 'vzdump'), $backup, 'ro,noload');
    is PVE::Tools::file_read_firstline("$backup/file"), 'before', 'the snapshot mounts';
    unmount($backup);
    $node->call(volume_snapshot_delete => $volid, 'vzdump');
    like log_of(sub { $node->call(deactivate_volumes => [$volid]) }), qr/is mounted/, 'a mounted disk stays';
    is PVE::Tools::file_read_firstline("$root/file"), 'after', 'the container has its own data';
    unmount($root);
    free_all($volid);
};

subtest 'templates and linked clones' => sub {
    my $base = $node->call(vdisk_create_base => stamped(105, 't'));
    is_deeply [$base, features($base), attached($node)], ['pve:base-105-disk-0', 'clone copy sparseinit', {}], 'a base';
    like error_of(sub { pflex(qw(volume map pve.base-105-disk-0 sdc1 --access rw)) }), qr/failed/,
        'nobody may write it';

    my @clones = map { $node->call(vdisk_clone => $base, 106) } 1, 2;
    is_deeply \@clones, [map { "pve:base-105-disk-0/vm-106-disk-$_" } 0, 1], 'clones name their parent';
    is_deeply [$node->call(parse_volname => $clones[0])],
        ['images', 'vm-106-disk-0', 106, 'base-105-disk-0', 105, undef, 'raw'],
        'which Proxmox can parse';
    is_deeply volids($node->call(vdisk_list => 'pve', 106)->{pve}), \@clones, 'and finds in the list';
    ok write_stamp(hold($node, $clones[0]), 'c'), 'a clone is writable';
    is_deeply [map { stamp_of($node, $_) } $base, @clones], [qw(t c t)], 'and has its own data';
    like error_of(sub { $node->call(vdisk_free  => $base) }),           qr/linked clones/, 'the base stays';
    like error_of(sub { $node->call(vdisk_clone => $clones[0], 107) }), qr/only a base image/, 'no clone of a disk';

    my $moved = $node->call(rename_volume => $clones[1], 107);
    is $moved, 'pve:base-105-disk-0/vm-107-disk-0', 'a rename keeps the parent';
    my $derived = $node->call(vdisk_create_base => $clones[0]);
    my $leaf    = $node->call(vdisk_clone       => $derived, 108);
    is_deeply [$derived, $leaf, stamp_of($node, $leaf)],
        ['pve:base-105-disk-0/base-106-disk-0', 'pve:base-106-disk-0/vm-108-disk-0', 'c'], 'a template of a clone';
    free_all($leaf, $derived, $moved, $base);
};

subtest 'export and import' => sub {
    my $volid = stamped(109, 'a');
    my $file  = state_dir() . '/stream';
    $node->call(volume_snapshot => $volid, 'old');
    write_stamp(hold($node, $volid), 'b');
    $node->call(volume_resize => $volid, 5 * $MIB, 0);
    my $export = sub {
        my ($snapname) = @_;
        open my $stream, '>', $file or die "$file: $!\n";
        $node->call(volume_export => $stream, $volid, 'raw+size', $snapname, undef, 0);
        close $stream;
        return PVE::Cluster::get_config('stream');
    };
    my $import = sub {
        my ($target, $may_rename, $mode, @source) = @_;
        open my $stream, $mode, @source or die "@source: $!\n";    ## no critic (RequireBriefOpen): the import closes it
        return $node->call(volume_import => $stream, $target, 'raw+size', undef, undef, 0, $may_rename);
    };
    my $stream_of = sub { my ($letter, $size) = @_; pack('Q<', $size) . $letter x 4096 . "\0" x ($size - 4096) };

    is_deeply [$node->call(volume_export_formats => $volid, undef, undef, 0)], ['raw+size'], 'the format';
    is_deeply [$node->call(volume_import_formats => $volid, undef, undef, 1)], [],           'none has snapshots';
    ok $export->('old') eq $stream_of->('a', 4 * $MIB), 'the stream of a snapshot';
    ok $export->() eq $stream_of->('b', 5 * $MIB),      'the stream of a disk';
    is_deeply attached($node), { 'pve.vm-109-disk-0' => 'active' }, 'an export leaves the devices as they were';

    like error_of(sub { $import->($volid, 0, '<', $file) }), qr/already exists/, 'an import overwrites nothing';
    my $copy = $import->($volid, 1, '<', $file);
    is_deeply [$copy, stamp_of($node, $copy)], ['pve:vm-109-disk-1', 'b'], 'from a file, under a free name';
    my $piped = $import->('pve:base-1-disk-0/vm-110-disk-0', 0, q{-|}, 'cat', $file);
    is_deeply [$piped, stamp_of($node, $piped), scalar $node->call(volume_size_info => $piped)],
        ['pve:vm-110-disk-0', 'b', 5 * $MIB], 'from a pipe, without the parent';
    for my $bytes (4, $MIB) {
        my $error = error_of(sub { $import->('pve:vm-111-disk-0', 0, q{-|}, 'head', '-c', $bytes, $file) });
        like $error, qr/ends before its size|nothing was imported/, "a stream of only $bytes bytes";
    }
    free_all($volid, $copy, $piped);
};

done_testing;
