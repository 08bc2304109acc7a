// Package durable changes files so that the change survives a power loss.
package durable

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
)

// WriteFile atomically replaces path with what write produces. Only the owner can read the result.
// If write fails, an earlier file stays as it was. A crash can leave the file "path.*.part".
func WriteFile(path string, write func(*os.File) error) error {
	// The rename would replace a device or a link, instead of writing to it.
	if info, err := os.Lstat(path); err == nil && !info.Mode().IsRegular() {
		return fmt.Errorf("%s is not a regular file; name a regular file, or a new one", path)
	}

	f, err := os.CreateTemp(filepath.Dir(path), filepath.Base(path)+".*.part")
	if err != nil {
		return err
	}
	defer os.Remove(f.Name()) // does nothing after the rename

	// Sync before the rename, or a power loss could leave a partial file under the final name.
	if err := errors.Join(write(f), f.Sync(), f.Close()); err != nil {
		return err
	}
	return Rename(f.Name(), path)
}

// Rename is like os.Rename within one directory, which it then syncs.
func Rename(old, path string) error {
	if err := os.Rename(old, path); err != nil {
		return err
	}
	return SyncDir(filepath.Dir(path))
}

// SyncDir makes the creations, renames and removals of files in a directory durable. It does
// nothing on Windows, which cannot sync a directory.
func SyncDir(path string) error {
	if runtime.GOOS == "windows" {
		return nil
	}
	dir, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}
