# Installs Gossamer for this user on Windows. It can be run again.
#   powershell -ExecutionPolicy Bypass -File install.ps1 SOURCE [VERSION]
# SOURCE is the address or path of the repository, or of a wheel. VERSION is a tag, a branch or a commit.
$root = Join-Path $env:LOCALAPPDATA 'gossamer-program'

function Find-Uv {
    $own = Join-Path $root 'uv\uv.exe'
    foreach ($uv in 'uv.exe', $own) {
        try { if ([version](& $uv --version).Split(' ')[1] -ge [version]'0.14') { return $uv } } catch { }
    }
    $env:UV_UNMANAGED_INSTALL = Split-Path $own
    powershell -NoProfile -ExecutionPolicy Bypass -Command 'irm https://astral.sh/uv/0.14.1/install.ps1 | iex' | Out-Host
    if (Test-Path -LiteralPath $own) { return $own }
    throw 'uv could not be downloaded. Check the connection, or run: winget install astral-sh.uv'
}

function Invoke-Dulwich($folder) { # It does the work of git, which may be missing.
    $script:gitLog = & $uv tool run --directory $folder --python $python 'dulwich>=1,<2' @args 2>&1
    $LASTEXITCODE -eq 0
}

function Install-Gossamer($source, $version) {
    if (-not $source) { throw 'usage: install.ps1 SOURCE [VERSION]' }
    "Installing Gossamer from $source into $root"
    $ProgressPreference = 'SilentlyContinue'
    $before = $env:UV_CACHE_DIR, $env:UV_PYTHON_INSTALL_DIR, $env:UV_UNMANAGED_INSTALL
    $work = Join-Path ([IO.Path]::GetTempPath()) ([IO.Path]::GetRandomFileName())
    try {
        if (-not $env:UV_CACHE_DIR) { $env:UV_CACHE_DIR = Join-Path $root 'cache' }
        if (-not $env:UV_PYTHON_INSTALL_DIR) { $env:UV_PYTHON_INSTALL_DIR = Join-Path $root 'python' }
        $python = if ($env:UV_PYTHON) { $env:UV_PYTHON } else { '3.14' }
        if (-not (Test-Path -LiteralPath "$env:SystemRoot\System32\vcruntime140_1.dll")) {
            "PyTorch needs Microsoft's Visual C++ runtime. Windows will ask for permission to install it."
            winget install --exact --source winget Microsoft.VCRedist.2015+.x64
        }
        $uv = Find-Uv
        # uv's own Python has the headers that Triton needs.
        & $uv python install --no-bin --no-registry $python
        if ($LASTEXITCODE) { "Looking for Python $python on this machine instead" }
        if ($source -like '*.whl') {
            & $uv pip install --quiet --python $python --no-deps --refresh --target $work $source
            if ($LASTEXITCODE) { throw "$source could not be fetched. Check the address and the connection." }
        } elseif (-not (Invoke-Dulwich . clone '--' $source $work)) {
            throw "$source could not be fetched: $(@($script:gitLog)[-1]). Check the address and the connection."
        } elseif ($version -and -not ((Invoke-Dulwich $work checkout "origin/$version") -or (Invoke-Dulwich $work checkout $version))) {
            throw "$source has no version $version. Name one of its tags, branches or commits."
        }
        & $uv run --quiet --python $python --script "$work\gossamer\installer\install.py" $root $source
        if ($LASTEXITCODE) { throw 'Gossamer was not installed.' }
    } finally {
        $env:UV_CACHE_DIR, $env:UV_PYTHON_INSTALL_DIR, $env:UV_UNMANAGED_INSTALL = $before
        Remove-Item -LiteralPath $work -Recurse -Force -ErrorAction Ignore
    }
}

Install-Gossamer @args
& "$root\bin\gossamer.exe" doctor
