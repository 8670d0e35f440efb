# A stand-in for the cluster file system of Proxmox VE: a directory that all nodes of a test share. As in the real
# one, a process sees the list of guests as it was at its last update.
package PVE::Cluster;

use strict;
use warnings;

use Exporter qw(import);
use Fcntl    qw(LOCK_EX);

our @EXPORT_OK = qw(cfs_lock_file cfs_read_file cfs_register_file cfs_write_file);

our $DIR;

# `lost`: the node knows that it has no quorum. `unnoticed`: it does not know yet, but its writes fail.
our $QUORUM = 'present';

my ($vmlist, %formats) = ({});

sub cfs_update {
    my %guests;
    for my $file (glob "$DIR/nodes/*/*/*.conf") {
        my ($node, $dir, $id) = $file =~ m{([^/]+)/([^/]+)/([0-9]+)[.]conf\z} or next;
        $guests{$id} = { node => $node, type => $dir eq 'lxc' ? 'lxc' : 'qemu' };
    }
    $vmlist = %guests ? { ids => \%guests } : {};
    return;
}

sub get_vmlist { return $vmlist }

sub check_cfs_quorum {
    die "this node has no quorum\n" if $QUORUM eq 'lost';
    return 1;
}

sub get_config {
    my ($path) = @_;
    my $text;
    if (open my $file, '<', "$DIR/$path") {
        local $/ = undef;
        $text = <$file>;
        close $file;
    }
    return $text;
}

sub cfs_register_file {
    my ($name, $parse, $format) = @_;
    $formats{$name} = { parse => $parse, format => $format };
    return;
}

sub cfs_read_file {
    my ($name) = @_;
    return $formats{$name}{parse}->($name, get_config($name) // q{});
}

sub cfs_write_file {
    my ($name, $data) = @_;
    return PVE::Tools::file_set_contents("$DIR/$name", $formats{$name}{format}->($name, $data));
}

sub cfs_lock_file    { my ($name, undef, @call) = @_; return _locked("file-$name",              @call) }
sub cfs_lock_domain  { my ($name, undef, @call) = @_; return _locked("domain-$name",            @call) }
sub cfs_lock_storage { my ($name, undef, @call) = @_; return _locked("storage-$name" =~ /(.*)/, @call) }

# Like the real locks, this reports a failure in `$@` instead of dying.
sub _locked {
    my ($name, $code, @arguments) = @_;
    my $result = eval {
        die "the lock $name needs a quorum\n" if $QUORUM ne 'present';
        open my $lock, '>', "$DIR/$name.lock" or die "cannot open the lock $name: $!\n";
        flock $lock, LOCK_EX or die "cannot take the lock $name: $!\n";
        cfs_update();
        my $value = $code->(@arguments);
        close $lock;
        $value;
    };
    return $result;
}

1;
