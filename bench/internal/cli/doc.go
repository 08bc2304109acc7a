// Package cli holds what all commands of the module share: flags, exit codes and cancellation.
package cli
