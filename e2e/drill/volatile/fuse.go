package volatile

import (
	"context"
	"path/filepath"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fs"
	"github.com/hanwen/go-fuse/v2/fuse"
)

const imageName = "image"

// Serve mounts a FUSE file system on an empty directory, and returns the path of a file in it that
// holds the disk. It needs root.
//
// Only other processes may use the disk. If this process died while it waited for its own FUSE
// server, it could never exit.
func (d *Disk) Serve(dir string) (image string, unmount func() error, _ error) {
	root := &fs.Inode{}
	server, err := fs.Mount(dir, root, &fs.Options{
		MountOptions: fuse.MountOptions{DirectMountStrict: true, MaxWrite: 512 << 10},
		OnAdd: func(ctx context.Context) {
			root.AddChild(imageName, root.NewPersistentInode(ctx, &imageFile{disk: d}, fs.StableAttr{}), false)
		},
	})
	if err != nil {
		return "", nil, err
	}
	return filepath.Join(dir, imageName), server.Unmount, nil
}

// imageFile passes the kernel's requests to a Disk.
type imageFile struct {
	fs.Inode
	disk *Disk
}

var _ interface {
	fs.NodeGetattrer
	fs.NodeOpener
	fs.NodeReader
	fs.NodeWriter
	fs.NodeFsyncer
} = (*imageFile)(nil)

func (f *imageFile) Getattr(_ context.Context, _ fs.FileHandle, out *fuse.AttrOut) syscall.Errno {
	out.Mode, out.Size = 0o600, uint64(f.disk.size)
	return 0
}

// Open bypasses the page cache, which would keep lost writes through a power cut.
func (f *imageFile) Open(context.Context, uint32) (fs.FileHandle, uint32, syscall.Errno) {
	return nil, fuse.FOPEN_DIRECT_IO, 0
}

func (f *imageFile) Read(_ context.Context, _ fs.FileHandle, b []byte, offset int64) (fuse.ReadResult, syscall.Errno) {
	f.disk.read(b, offset)
	return fuse.ReadResultData(b), 0
}

func (f *imageFile) Write(_ context.Context, _ fs.FileHandle, b []byte, offset int64) (uint32, syscall.Errno) {
	return uint32(len(b)), f.disk.write(b, offset)
}

func (f *imageFile) Fsync(context.Context, fs.FileHandle, uint32) syscall.Errno {
	return f.disk.flush()
}
