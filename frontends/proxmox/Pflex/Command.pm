# Runs the pflex command line for a storage, with its context and API key.
package PVE::Storage::Custom::Pflex::Command;

use strict;
use warnings;

use Exporter   qw(import);
use File::Path qw(make_path);
use JSON       qw(decode_json);

use PVE::Tools;

use PVE::Storage::Custom::Pflex::Names qw(number);

our @EXPORT_OK = qw(context pflex save_key);

# Tests replace these paths.
our $PFLEX   = '/usr/bin/pflex';
our $KEY_DIR = '/etc/pve/priv/storage';

# Proxmox aborts a call after 60 s under its storage lock.
my $TIMEOUT_S = 20;

# How long a command may overrun its timeout before it is killed.
my $OVERRUN_S = 5;

# Runs pflex and returns its result, or dies with its message. After the exit status `allow` it returns false, and warns
# unless `quiet` is set. With `notes` it also logs what pflex says on success. With `input` it has no time limit.
sub pflex {
    my ($storeid, $scfg, $arguments, %how) = @_;
    my $timeout = number($how{timeout}) || $TIMEOUT_S;
    my $key     = PVE::Tools::file_read_firstline(_key_file($storeid));

    # The same from a shell as in the daemons, and independent of root's current context.
    local %ENV = (
        PATH          => '/usr/sbin:/usr/bin:/sbin:/bin',
        HOME          => '/root',
        PFLEX_CONTEXT => context($scfg),
        $key ? (PFLEX_TOKEN => $key) : (),
    );
    my ($json, @messages) = (q{});
    my $status = PVE::Tools::run_command(
        [$PFLEX, @$arguments, '--output', 'json', '--timeout', "${timeout}s"],
        outfunc => sub { $json .= shift },
        errfunc => sub { push @messages, shift },
        noerr   => 1,
        $how{input} ? (input => '<&' . fileno $how{input}) : (timeout => $timeout + ($how{overrun} // $OVERRUN_S)),
    );
    if ($status != 0 && $status != ($how{allow} // 0)) {
        die "pflex: " . (join("\n", @messages) || "`@$arguments` was interrupted or could not be run") . "\n";
    }
    warn map { 'pflex: ' . s/\Aerror: //r . "\n" } @messages if @messages && ($status ? !$how{quiet} : $how{notes});
    return $status == 0 && (length $json ? decode_json($json) : 1);
}

sub context {
    my ($scfg) = @_;
    return $scfg->{'pflex-context'} // 'system';
}

sub save_key {
    my ($storeid, $key) = @_;
    if (defined $key) {
        make_path($KEY_DIR);
        PVE::Tools::file_set_contents(_key_file($storeid), "$key\n", oct 600);
    } else {
        unlink _key_file($storeid) or $!{ENOENT} or die "cannot remove the API key of storage '$storeid': $!\n";
    }
    return;
}

sub _key_file {
    my ($storeid) = @_;
    my ($name)    = $storeid =~ /\A(\w[\w.-]*)\z/ or die "'$storeid' is not a storage ID\n";
    return "$KEY_DIR/$name.pw";
}

1;
