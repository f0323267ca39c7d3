set -eu
export LONGSHORE_API=http://127.0.0.1:8138 LONGSHORE_TOKEN="$TOKEN"
git init --quiet "$LONGSHORE_DATA/fleet"
cd "$LONGSHORE_DATA/fleet"
# Other users can read a command's arguments, so git gets the credentials from the environment.
url=$(echo "$REPOSITORY" | sed 's#^https://[^/]*@#https://#')
git config remote.origin.url "$url"
git() { command git -c "credential.$(echo "$url" | cut -d/ -f1-3).helper="'!f() { echo "url=$REPOSITORY"; }; f' "$@"; }
if git fetch --quiet --no-recurse-submodules origin main; then
  git rev-parse FETCH_HEAD > ../commit
elif [ -z "$(find ../commit -mmin -30)" ]; then
  exit 1  # A shorter outage of the git server is not worth an alert.
fi
commit=$(cat ../commit)
if [ -e "../applied-$commit" ]; then exit 0; fi
# A crashing task makes `apply` fail too, so a failed commit is applied again whenever the other problems have changed.
problems() { longshore status -o json | grep -o '"message": *"[^"]*"' | grep -v '"follow' | sort | cksum; }
if [ -e "../failed-$commit" ] && [ "$(cat "../failed-$commit")" = "$(problems)" ]; then exit 1; fi
git checkout --quiet --force --detach "$commit"
git clean --quiet -ffdx
git submodule sync --quiet --recursive
git submodule update --quiet --init --recursive --force
git submodule foreach --quiet --recursive git clean -qffdx
if git grep -q filter=lfs -- '*.gitattributes'; then git lfs install --local; git lfs pull; fi
rm -f ../applied-* ../failed-*
result=0
longshore apply -f fleet.toml --prune --no-retry || result=$?
# Other results, such as an unreachable cluster, are worth another attempt.
case $result in 0) touch "../applied-$commit" ;; 1) problems > "../failed-$commit" ;; esac
exit $result
