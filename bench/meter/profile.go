package meter

import (
	"errors"
	"os"
	"runtime"
	"runtime/pprof"
	"sync"
)

// Profiler profiles this process during a window, for go tool pprof and the breakdown benchmark:
//
//	<path>.cpu.pprof     CPU time
//	<path>.mutex.pprof   lock contention
//	<path>.allocs.pprof  allocations since the process started
//	<path>.before.pprof  allocations before the window, for pprof -base
type Profiler struct {
	mu   sync.Mutex // guards the fields below
	path string
	cpu  *os.File
}

var errProfile = errors.New("profile: start and stop commands must alternate")

const mutexFraction = 10 // sample one in this many contention events

// Begin starts the profiles, whose file names begin with path.
func (p *Profiler) Begin(path string) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.cpu != nil {
		return errProfile
	}
	if err := writeProfile("allocs", path+".before.pprof"); err != nil {
		return err
	}
	f, err := os.Create(path + ".cpu.pprof")
	if err != nil {
		return err
	}
	p.path = path
	p.cpu = f
	runtime.SetMutexProfileFraction(mutexFraction)
	return pprof.StartCPUProfile(f)
}

// End stops the profiles and writes them.
func (p *Profiler) End() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.cpu == nil {
		return errProfile
	}
	pprof.StopCPUProfile()
	runtime.SetMutexProfileFraction(0)
	err := p.cpu.Close()
	p.cpu = nil
	return errors.Join(err, writeProfile("allocs", p.path+".allocs.pprof"),
		writeProfile("mutex", p.path+".mutex.pprof"))
}

func writeProfile(name, path string) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	return errors.Join(pprof.Lookup(name).WriteTo(f, 0), f.Close())
}
