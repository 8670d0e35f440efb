# What the test files share: two nodes on a cluster of `pflex up` with two clients, and the storage `pve`.
# usage: perl -T FILE.t PFLEX CLUSTER-DIRECTORY [PVE-DIRECTORY]
package Story;

use strict;
use warnings;

use Cwd        qw(abs_path);
use Exporter   qw(import);
use Fcntl      qw(O_RDWR SEEK_END SEEK_SET);
use File::Temp qw(tempdir);
use IO::Handle;
use JSON qw(decode_json);
use Test::More;
use Time::HiRes qw(sleep time);

use Node;

our @EXPORT = (    ## no critic (ProhibitAutomaticExportation): the vocabulary of the tests
    qw(attached commands error_of eventually guest hold log_of mount pflex signal size_of stamp_of start state_dir),
    qw(unmount volids volume_names write_stamp),
);

my $BLOCK = 4096;
my ($pflex, $cluster, $pve) = map { Node::untaint($_) } @ARGV;
my ($state, @nodes, %stopped, %mounted);
my $main_pid = $$;

# Returns the two nodes.
sub start {
    $state = tempdir("$cluster/pve.XXXXXX");
    Node::load($state, $pve);
    @nodes = map { Node->new(name => "pve$_", pflex => $pflex, sdc => "sdc$_", driver => 'fuse') } 1, 2;
    $nodes[0]->configure(create => 'pve', 'pflex-context' => $cluster);
    ## no critic (RequireLocalizedPunctuationVars): for the whole process, so that END runs
    @SIG{qw(INT TERM)} = (sub { exit 1 }) x 2;
    return @nodes;
}

sub state_dir { return $state }

# Runs pflex as an administrator would, and returns its JSON.
sub pflex {
    my @arguments = @_;
    return _run($pflex, @arguments);
}

sub volume_names {
    my @names = sort map { $_->{name} } map { @{ pflex($_, 'list') } } qw(volume snapshot);
    return [grep { $_ ne 'demo' } @names];
}

# The state of each device of a node.
sub attached {
    my ($node) = @_;
    return { map { $_->{volume} => $_->{state} } @{ _run("$node->{dir}/pflex", qw(volume attachments)) } };
}

sub volids {
    my ($volumes) = @_;
    return [map { $_->{volid} } @$volumes];
}

# Writes the configuration of a guest, like `qemu-server/100`, on this node and removes it from the other.
sub guest {
    my ($node, $guest, @lines) = @_;
    unlink map { "$_->{dir}/$guest.conf" } @nodes;
    PVE::Tools::file_set_contents("$node->{dir}/$guest.conf", join q{}, map { "$_\n" } 'memory: 512', @lines);
    return;
}

# The pflex commands that the code makes a node run.
sub commands {
    my ($node, $code) = @_;
    unlink "$node->{dir}/commands";
    $code->();
    return [split /\n/, PVE::Cluster::get_config("nodes/$node->{name}/commands") // q{}];
}

sub error_of {
    my ($code) = @_;
    return eval { $code->(); 1 } ? 'no error' : "$@";
}

# What the code writes to the task log.
sub log_of {
    my ($code) = @_;
    my $log = q{};
    local $SIG{__WARN__} = sub { $log .= shift };
    $code->();
    return $log;
}

sub eventually {
    my ($what, $is_true) = @_;
    my $deadline = time + 120;
    until ($is_true->()) {
        die "timed out waiting until $what\n" if time > $deadline;
        sleep 0.1;
    }
    return pass($what);
}

sub signal {
    my ($name, $process) = @_;
    my $pid = Node::untaint(PVE::Tools::file_read_firstline("$cluster/$process/pid"));
    kill $name, $pid or die "cannot signal $process: $!\n";
    $stopped{$pid} = $name eq 'STOP';
    return;
}

# Activates a disk and opens its device, as a guest does.
sub hold {
    my ($node, $volid) = @_;
    $node->call(activate_volumes => [$volid]);
    sysopen my $device, scalar $node->call(path => $volid), O_RDWR or die "cannot open $volid: $!\n";
    return $device;
}

sub mount {
    my ($device, $dir, $options) = @_;
    mkdir $dir;
    system('mount', '-o', $options, $device, $dir) == 0 or die "cannot mount $device\n";
    $mounted{$dir} = 1;
    return;
}

sub unmount {
    my ($dir) = @_;
    delete $mounted{$dir};
    return system('umount', $dir) == 0;
}

sub size_of {
    my ($device) = @_;
    return 0 + sysseek $device, 0, SEEK_END;
}

# Fills the first block with a letter, and returns whether that is durable.
sub write_stamp {
    my ($device, $letter) = @_;
    return sysseek($device, 0, SEEK_SET) && syswrite($device, $letter x $BLOCK) && $device->sync;
}

# The letter in the first block of a disk or snapshot, read past the page cache.
sub stamp_of {
    my ($node, $volid, $snapname) = @_;
    my $path = $node->call(map_volume => $volid, $snapname);
    open my $dd, q{-|}, 'dd', "if=$path", "bs=$BLOCK", qw(count=1 iflag=direct status=none) or die "dd: $!\n";
    read $dd, my ($block), $BLOCK;
    close $dd or die "cannot read $path\n";
    return $block =~ /\A(.)\1*\z/s ? $1 : 'a mixed block';
}

sub _run {
    my @command = @_;
    open my $output, q{-|}, @command, qw(--output json) or die "cannot run @command: $!\n";
    my $json = do { local $/ = undef; <$output> };
    close $output or die "@command failed\n";
    return $json && decode_json($json);
}

# Leaves no device and no attach service behind, also after a failure.
END {
    local $?;    ## no critic (RequireInitializationForLocalVars): keeps the exit status
    for my $node ($$ == $main_pid ? @nodes : ()) {
        kill 'CONT', grep { $stopped{$_} } keys %stopped;
        unmount($_) for keys %mounted;
        for my $volume (keys %{ attached($node) }) {
            system "$node->{dir}/pflex", qw(volume detach --force), Node::untaint($volume);
        }
        my $pid = PVE::Tools::file_read_firstline("$node->{attach_root}/run/pid") or next;
        next if (readlink("/proc/$pid/exe") // q{}) ne abs_path($pflex);
        kill 'KILL', Node::untaint($pid);
    }
}

1;
